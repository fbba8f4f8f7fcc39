// Handlers that misbehave, for example_workers.pl.  The argument is the timeout in milliseconds.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

func handle(ctx context.Context, tx pgx.Tx, task Task) error {
	fmt.Println("started", task.ID)
	switch word := strings.Trim(string(task.Payload), `"`); word {
	case "crash":
		os.Exit(9)
	case "odd":
		return Outcome{Action: "discard", Reason: "odd\x00"}
	case "hang":
		<-ctx.Done()
		fmt.Println("cancelled", task.ID)
	case "sleep":
		tx.Exec(ctx, "SELECT pg_sleep(1000)")
	case "batch":
		var batch pgx.Batch
		batch.Queue("ROLLBACK")
		tx.SendBatch(ctx, &batch).Close()
		tx.Exec(ctx, "INSERT INTO report VALUES (3)")
	default: // End the transaction as an ORM does, and ignore all errors.
		for _, statement := range []string{"BEGIN", "INSERT INTO report VALUES (1)", word, "INSERT INTO report VALUES (2)"} {
			tx.Exec(ctx, statement)
		}
	}
	return nil
}

func main() {
	timeout, _ := time.ParseDuration(os.Args[1] + "ms")
	Run("cases", handle, 4, timeout)
}
