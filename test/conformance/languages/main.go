// Deliver all due tasks with the example worker, once for each line of input.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
)

func handle(ctx context.Context, tx pgx.Tx, task Task) error {
	var outcome Outcome
	err := tx.QueryRow(ctx, "SELECT action, coalesce(delay, '') FROM answer($1::jsonb #>> '{}', $2, $3)",
		task.Payload, task.Attempt, task.ID).Scan(&outcome.Action, &outcome.Delay)
	if err != nil || outcome.Action == "ack" {
		return err
	}
	if outcome.Action == "error" {
		panic("PostgreSQL cannot store \x00 or \xff in a text")
	}
	return outcome
}

func main() {
	w := worker{subscription: "jobs", handle: handle, timeout: time.Hour}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		err := w.connect()
		for err == nil {
			var d *delivery
			if d, err = w.claim(); d == nil {
				break
			}
			err = w.deliver(background, d)
		}
		if err != nil {
			log.Fatal(err)
		}
		w.connection.Close(background)
		fmt.Println("drained")
	}
}
