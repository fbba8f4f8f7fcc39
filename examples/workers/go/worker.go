// An example of the protocol in docs/queues/workers.md, not a library. Copy it, and change it as you need.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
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
}

// Outcome is an error by which a handler chooses retry, retry_after, snooze, discard or dead_letter.
type Outcome struct{ Action, Delay, Reason string }

func (outcome Outcome) Error() string { return outcome.Action }

// Handler writes through tx, so that its writes and the end of the task are one commit. If it
// returns an error, its writes are undone, and the subscription's on_error decides what follows.
// It must return when ctx is cancelled: after the timeout, a lost lease or a second signal.
type Handler func(ctx context.Context, tx pgx.Tx, task Task) error

const (
	checkSQL = `SELECT FROM ruststream.subscriptions
		WHERE name = $1 AND queue_settings ->> 'locked_until_column' IS NOT NULL AND max_attempts IS NOT NULL`
	claimSQL = `SELECT id, attempt, payload::text, c.lease, extract(epoch FROM s.lease)::int, (attempt > max_attempts) IS TRUE
		FROM ruststream.claim($1) AS c, ruststream.subscriptions AS s WHERE s.name = $1`
	// COMMIT evaluates an open cursor WITH HOLD. This one then fails, so a handler cannot commit.
	beginSQL = "BEGIN; DECLARE guard CURSOR WITH HOLD FOR SELECT current_setting('a handler must not commit')"
)

// background is for statements that a signal must not interrupt.
var background = context.Background()

// Run handles tasks until SIGTERM or SIGINT. The first signal lets running tasks finish. The second cancels them.
func Run(subscription string, handle Handler, parallel int, timeout time.Duration) {
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	stopping, stop := context.WithCancel(background)
	aborting, abort := context.WithCancel(background)
	go func() {
		<-signals
		log.Print("finishing the running tasks")
		stop()
		<-signals
		abort()
		time.Sleep(5 * time.Second)
		log.Fatal("a cancelled task has not ended")
	}()
	var workers sync.WaitGroup
	var idle sync.Mutex
	for i := 0; i < parallel; i++ {
		workers.Add(1)
		go func() {
			defer workers.Done()
			w := worker{subscription: subscription, handle: handle, timeout: timeout}
			for stopping.Err() == nil {
				if err := w.work(stopping, aborting, &idle); err != nil {
					log.Printf("trying again: %v", err)
					time.Sleep(time.Second)
				}
			}
		}()
	}
	workers.Wait()
}

// worker handles one task at a time on its own connection.
type worker struct {
	subscription    string
	handle          Handler
	timeout         time.Duration
	connection      *pgx.Conn
	handling, ended bool // the handler runs; the handler has ended its transaction
}

// delivery is a claimed task.
type delivery struct {
	Task
	lease     string
	seconds   int  // the length of the lease
	exhausted bool // the task has had max_attempts
}

func (w *worker) connect() error {
	config, err := pgx.ParseConfig(os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	config.Tracer = w
	connection, err := pgx.ConnectConfig(background, config)
	if err == nil {
		w.connection = connection
	}
	return err
}

func (w *worker) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	return ctx
}

// TraceQueryEnd disconnects a handler that has ended its transaction, because its next write would commit.
func (w *worker) TraceQueryEnd(_ context.Context, connection *pgx.Conn, _ pgx.TraceQueryEndData) {
	if w.handling && connection.PgConn().TxStatus() == 'I' {
		w.ended = true
		connection.Close(background)
	}
}

func (w *worker) TraceBatchStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceBatchStartData) context.Context {
	return ctx
}

func (w *worker) TraceBatchQuery(context.Context, *pgx.Conn, pgx.TraceBatchQueryData) {}

func (w *worker) TraceBatchEnd(ctx context.Context, connection *pgx.Conn, _ pgx.TraceBatchEndData) {
	w.TraceQueryEnd(ctx, connection, pgx.TraceQueryEndData{})
}

// work handles tasks until the worker stops or a statement of its own fails.
func (w *worker) work(stopping, aborting context.Context, idle *sync.Mutex) error {
	if err := w.connect(); err != nil {
		return err
	}
	defer func() { w.connection.Close(background) }()
	if found, err := w.connection.Exec(background, checkSQL, w.subscription); err != nil {
		return err
	} else if found.RowsAffected() == 0 {
		log.Fatalf("subscription %s must exist, and needs max_attempts and a queue with leases", w.subscription)
	}
	for stopping.Err() == nil {
		d, err := w.claim()
		if d == nil && err == nil {
			d, err = w.wait(stopping, idle)
		}
		if d != nil {
			err = w.deliver(aborting, d)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// claim commits the lease of a task, which counts an attempt. It returns nil if no task is due.
func (w *worker) claim() (*delivery, error) {
	var d delivery
	err := w.connection.QueryRow(background, claimSQL, w.subscription).Scan(&d.ID, &d.Attempt, (*[]byte)(&d.Payload), &d.lease, &d.seconds, &d.exhausted)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return &d, nil
}

// wait claims the next task. Only one idle worker waits in the server, because that occupies a pooler's connection.
func (w *worker) wait(stopping context.Context, idle *sync.Mutex) (d *delivery, err error) {
	idle.Lock()
	defer idle.Unlock()
	for d == nil && err == nil && stopping.Err() == nil {
		// Stopping does not cancel the wait, because a cancel from an exiting process can crash PgBouncer 1.18.
		_, err = w.connection.Exec(background, "CALL ruststream.wait($1, '1 s')", w.subscription)
		if err == nil && stopping.Err() == nil {
			d, err = w.claim()
		}
	}
	return d, err
}

// deliver handles a task and settles it.
func (w *worker) deliver(ctx context.Context, d *delivery) error {
	if d.exhausted {
		return w.fail(d, errors.New("the last attempt has not ended, probably because its worker crashed"))
	}
	for tries := 1; ; tries++ {
		err := w.attempt(ctx, d)
		if err == nil {
			return nil
		}
		// Repeat the transaction after a serialization failure or a deadlock. The tenth fails the task.
		if code := sqlstate(err); tries == 10 || (code != "40001" && code != "40P01") {
			return w.fail(d, err)
		}
	}
}

// attempt runs the handler and acks the task, in one transaction.
func (w *worker) attempt(ctx context.Context, d *delivery) error {
	tx, err := w.connection.BeginTx(background, pgx.TxOptions{BeginQuery: beginSQL})
	if err != nil {
		return err
	}
	defer tx.Rollback(background)
	if err := w.call(ctx, tx, d); err != nil {
		return err
	}
	var batch pgx.Batch
	batch.Queue("CLOSE guard")
	batch.Queue("SELECT ruststream.settle($1, $2, lease => $3)", w.subscription, d.ID, d.lease)
	if err := tx.SendBatch(background, &batch).Close(); err != nil {
		return err
	}
	return tx.Commit(background)
}

// call runs the handler, and extends the lease meanwhile.
func (w *worker) call(ctx context.Context, tx pgx.Tx, d *delivery) (err error) {
	ctx, cancel := context.WithTimeout(ctx, w.timeout)
	lost := make(chan error)
	go func() {
		err := w.extend(ctx, d)
		cancel()
		lost <- err
	}()
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v", reason)
		}
		if w.ended {
			err = errors.New("a handler must not end its transaction: use tx.Begin for a savepoint")
		} else if ctx.Err() != nil {
			err = fmt.Errorf("the handler was cancelled: %w", ctx.Err())
		}
		w.handling, w.ended = false, false
		cancel()
		if reason := <-lost; reason != nil { // this also waits for the last lease
			err = reason
		}
	}()
	w.handling = true
	return w.handle(ctx, tx, d.Task)
}

// extend renews the lease until ctx ends. It returns an error if the lease is lost.
func (w *worker) extend(ctx context.Context, d *delivery) error {
	ticker := time.NewTicker(time.Duration(d.seconds) * time.Second / 3)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		// The new lease must commit while the handler's transaction is open, so it needs another connection.
		limit, cancel := context.WithTimeout(background, 10*time.Second)
		connection, err := pgx.Connect(limit, os.Getenv("DATABASE_URL"))
		if err == nil {
			err = connection.QueryRow(limit, "SELECT ruststream.extend($1, $2, $3)", w.subscription, d.ID, d.lease).Scan(&d.lease)
			connection.Close(limit)
		}
		cancel()
		if sqlstate(err) == "55R01" {
			return err
		} else if err != nil {
			log.Printf("cannot extend the lease of task %s: %v", d.ID, err)
		}
	}
}

// fail settles a task whose transaction has been rolled back.
func (w *worker) fail(d *delivery, failure error) error {
	if w.connection.IsClosed() {
		if err := w.connect(); err != nil {
			return err
		}
	}
	if o := (Outcome{}); errors.As(failure, &o) {
		// An invalid outcome is a failure of the task.
		if failure = w.settle(d, "ROW($5, nullif($6, '')::interval, nullif($4, ''))", o.Reason, o.Action, o.Delay); failure == nil {
			return nil
		}
	}
	log.Printf("task %s of %s failed: %v", d.ID, w.subscription, failure)
	if sqlstate(failure) == "55R01" {
		return nil // the lease is lost, so the task is no longer ours
	}
	return w.settle(d, "ruststream.failed($4, $5)", failure.Error(), sqlstate(failure))
}

// settle applies an outcome, whose reason is $4. If the database cannot store the reason, it gets escapes.
func (w *worker) settle(d *delivery, outcome, reason string, values ...any) error {
	try := func(text string) error {
		_, err := w.connection.Exec(background, "SELECT ruststream.settle($1, $2, "+outcome+", $3)", append([]any{w.subscription, d.ID, d.lease, text}, values...)...)
		return err
	}
	err := try(reason)
	if code := sqlstate(err); code == "22021" || code == "22P05" {
		return try(strconv.QuoteToASCII(reason))
	}
	return err
}

func sqlstate(err error) string {
	reported := &pgconn.PgError{Code: "P0001"}
	errors.As(err, &reported)
	return reported.Code
}
