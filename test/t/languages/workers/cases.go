// Handlers that misbehave, for example_workers.pl.  The arguments are the timeout in milliseconds, and any
// subscriptions besides "cases".  SIGUSR2 ends all naps.  The variable SLOTS replaces the concurrency of 200.
package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"runtime/debug"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
)

var awake, _ = signal.NotifyContext(context.Background(), syscall.SIGUSR2)

// terse omits its cause from its message.
type terse struct{ cause error }

func (terse) Error() string   { return "fetch failed" }
func (t terse) Unwrap() error { return t.cause }

// traced prints a stack trace for %+v, like the errors of many libraries.
type traced struct {
	error
	stack []byte
}

func (t traced) Format(state fmt.State, _ rune) {
	fmt.Fprint(state, t.Error())
	if state.Flag('+') {
		fmt.Fprintf(state, "\n%s", t.stack)
	}
}

func findStock() error { return traced{syscall.ENOENT, debug.Stack()} }

func handle(ctx context.Context, task *Task) error {
	fmt.Println("started", task.ID)
	switch word := strings.Trim(string(task.Payload), `"`); word {
	case "crash":
		os.Exit(9)
	case "odd":
		return Outcome{Action: "dead_letter", Reason: "odd\x00"}
	case "panic":
		panic("no stock")
	case "nil pointer":
		return (*os.PathError)(nil)
	case "exit":
		runtime.Goexit()
	case "cause":
		return terse{fmt.Errorf("no address: %w", syscall.ECONNREFUSED)}
	case "wrapped":
		return fmt.Errorf("no stock: %w", findStock())
	case "retry":
		return Outcome{Action: "retry", Reason: "not yet"}
	case "conflict":
		tx, _ := task.Begin()
		_, err := tx.Exec(ctx, "DO 'BEGIN RAISE deadlock_detected; END'")
		return err
	case "hang":
		<-ctx.Done()
		fmt.Println("cancelled", task.ID)
	case "snooze":
		tx, _ := task.Begin()
		tx.Exec(ctx, "INSERT INTO report VALUES (4)")
		return Outcome{Action: "snooze", Delay: "1 h"}
	case "neighbour":
		time.Sleep(100 * time.Millisecond)
	case "nap":
		<-awake.Done()
	case "nap and write":
		<-awake.Done()
		tx, _ := task.Begin()
		tx.Exec(ctx, "INSERT INTO report VALUES ($1)", task.ID)
	case "stale": // End the session of the previous such task, before the pool can notice that.
		end := "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE application_name = 'stale'"
		if err := exec.Command("psql", "-Xc", end).Run(); err != nil {
			return err
		}
		tx, err := task.Begin()
		if err == nil {
			_, err = tx.Exec(ctx, "SET application_name = 'stale'")
		}
		return err
	case "sleep":
		tx, _ := task.Begin()
		tx.Exec(ctx, "SELECT pg_sleep(1000)")
	case "batch":
		tx, _ := task.Begin()
		var batch pgx.Batch
		batch.Queue("ROLLBACK")
		tx.SendBatch(ctx, &batch).Close()
		tx.Exec(ctx, "INSERT INTO report VALUES (3)")
	default: // End the transaction as an ORM does, and ignore all errors.
		tx, _ := task.Begin()
		for _, statement := range []string{"BEGIN", "INSERT INTO report VALUES (1)", word, "INSERT INTO report VALUES (2)"} {
			tx.Exec(ctx, statement)
		}
	}
	return nil
}

func main() {
	timeout, _ := time.ParseDuration(os.Args[1] + "ms")
	handlers := Handlers{"cases": handle}
	for _, name := range os.Args[2:] {
		name := name
		handlers[name] = func(ctx context.Context, task *Task) error {
			fmt.Println("handler of", name)
			return handle(ctx, task)
		}
	}
	slots := 200
	fmt.Sscan(os.Getenv("SLOTS"), &slots)
	Worker{Handlers: handlers, Concurrency: slots, PoolSize: 2, Timeout: timeout}.Run()
}
