// Deliver all due tasks with the example worker, once for each line of input.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"time"
)

func handle(ctx context.Context, task *Task) error {
	tx, err := task.Begin()
	if err != nil {
		return err
	}
	var outcome Outcome
	err = tx.QueryRow(ctx, "SELECT action, coalesce(delay, '') FROM answer($1::jsonb #>> '{}', $2, $3)",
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
	w := Worker{Handlers: Handlers{"jobs": handle}, Concurrency: 1, PoolSize: 1, Timeout: time.Hour}
	w.open()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		jobs := w.subscriptions[0]
		for jobs.isDue, jobs.isPaused = true, false; jobs.isDue || w.running > 0; {
			w.step(context.Background())
		}
		if jobs.isPaused {
			log.Fatal("a claim has failed")
		}
		w.pool.Reset()
		w.control.Reset()
		fmt.Println("drained")
	}
}
