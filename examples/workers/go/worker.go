package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// Task is a row that ruststream.claim has returned.
type Task struct {
	ID      string
	Attempt int
	Payload json.RawMessage
	Lease   *string
}

// Outcome is an error by which a handler chooses retry, retry_after, discard or dead_letter.
type Outcome struct{ Action, Delay, Reason string }

func (outcome Outcome) Error() string { return outcome.Action }

// Handler writes through tx, so that its writes and the end of the task are one commit. If it
// returns an error, its writes are undone, and the subscription's on_error decides what follows.
type Handler func(ctx context.Context, tx pgx.Tx, task Task) error

// Run handles tasks until SIGTERM or SIGINT. Running tasks are finished first.
func Run(subscription string, handle Handler, parallel, perCommit int) {
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	var workers sync.WaitGroup
	var idle sync.Mutex
	for i := 0; i < parallel; i++ {
		workers.Add(1)
		go func() {
			defer workers.Done()
			for stopping.Err() == nil {
				if err := work(stopping, &idle, subscription, handle, perCommit); err != nil && stopping.Err() == nil {
					log.Printf("rolled back, and trying again: %v", err)
					time.Sleep(time.Second)
				}
			}
		}()
	}
	workers.Wait()
}

// work handles one task at a time, until the connection is lost or a transaction fails.
func work(stopping context.Context, idle *sync.Mutex, subscription string, handle Handler, perCommit int) error {
	ctx := context.Background() // stopping does not interrupt running tasks
	connection, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	defer connection.Close(ctx)
	// Only one idle connection waits in the server, so that a new task does not wake all of them.
	waits := false
	stopWaiting := func() {
		if waits {
			waits = false
			idle.Unlock()
		}
	}
	defer stopWaiting()
	start := func(ctx context.Context, tx pgx.Tx, task Task) error {
		stopWaiting()
		return handle(ctx, tx, task)
	}
	for limit := 1; stopping.Err() == nil; {
		started := time.Now()
		count, err := deliver(ctx, connection, subscription, start, limit)
		if err != nil {
			return err
		}
		if count == 0 {
			if !waits {
				idle.Lock()
				waits = true
			}
			if stopping.Err() != nil {
				break
			}
			// Stopping does not cancel the wait, because a cancel from an exiting process can crash PgBouncer 1.18.
			if _, err := connection.Exec(ctx, "CALL ruststream.wait($1, '1 s')", subscription); err != nil {
				return err
			}
			continue
		}
		// Quick tasks share a commit, so claim enough for about 50 ms.
		limit = int(50 * time.Millisecond * time.Duration(count) / time.Since(started))
		if limit < 1 {
			limit = 1
		} else if limit > perCommit {
			limit = perCommit
		}
	}
	return nil
}

// deliver handles at most limit tasks in one transaction and returns their number.
func deliver(ctx context.Context, connection *pgx.Conn, subscription string, handle Handler, limit int) (int, error) {
	for tries := 1; ; tries, limit = tries+1, 1 {
		var tasks []Task
		err := pgx.BeginFunc(ctx, connection, func(tx pgx.Tx) (err error) {
			var batch pgx.Batch
			batch.Queue("SELECT id, attempt, payload::text, lease FROM ruststream.claim($1, $2)", subscription, limit).Query(func(rows pgx.Rows) error {
				tasks, err = pgx.CollectRows(rows, pgx.RowToStructByPos[Task])
				return err
			})
			batch.Queue("SAVEPOINT task")
			err = tx.SendBatch(ctx, &batch).Close()
			for i := 0; err == nil && i < len(tasks); i++ {
				if err = attempt(ctx, tx, subscription, handle, tasks[i]); err != nil && !repeats(err, tries) {
					err = fail(ctx, tx, subscription, tasks[i], err)
				}
			}
			return err
		})
		if !repeats(err, tries) {
			return len(tasks), err
		}
	}
}

// Repeat the transaction after a serialization failure or a deadlock. The tenth fails the task.
func repeats(err error, tries int) bool {
	return tries < 10 && (sqlstate(err) == "40001" || sqlstate(err) == "40P01")
}

func sqlstate(err error) string {
	reported := &pgconn.PgError{Code: "P0001"}
	errors.As(err, &reported)
	return reported.Code
}

// attempt handles a task and acks it.
func attempt(ctx context.Context, tx pgx.Tx, subscription string, handle Handler, task Task) (err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v", reason)
		}
	}()
	if err := handle(ctx, tx, task); err != nil {
		return err
	}
	return settle(ctx, tx, subscription, task, "ruststream.ack()")
}

// fail undoes the handler's writes, and settles the task with its error.
func fail(ctx context.Context, tx pgx.Tx, subscription string, task Task, failure error) error {
	if _, err := tx.Exec(ctx, "ROLLBACK TO task"); err != nil {
		return err
	}
	if o := (Outcome{}); errors.As(failure, &o) {
		err := settle(ctx, tx, subscription, task, "ROW($4, nullif($5, '')::interval, nullif($6, ''))", o.Action, o.Delay, o.Reason)
		if err != nil && !repeats(err, 1) { // an invalid outcome is a failure of the task
			return fail(ctx, tx, subscription, task, err)
		}
		return err
	}
	log.Printf("task %s of %s failed: %v", task.ID, subscription, failure)
	message := strings.ToValidUTF8(strings.ReplaceAll(failure.Error(), "\x00", ""), "?")
	return settle(ctx, tx, subscription, task, "ruststream.failed($4, $5)", message, sqlstate(failure))
}

// settle ends a task and sets the savepoint for the next one, in one round trip.
func settle(ctx context.Context, tx pgx.Tx, subscription string, task Task, outcome string, values ...any) error {
	var batch pgx.Batch
	batch.Queue("SELECT ruststream.settle($1, $2, "+outcome+", $3)", append([]any{subscription, task.ID, task.Lease}, values...)...)
	batch.Queue("SAVEPOINT task")
	return tx.SendBatch(ctx, &batch).Close()
}
