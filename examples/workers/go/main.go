// Write a report for each task of the subscription "reports".
package main

import (
	"context"
	"encoding/json"
	"time"
)

func writeReport(ctx context.Context, task *Task) error {
	var report struct{ Month int }
	if err := json.Unmarshal(task.Payload, &report); err != nil {
		return err
	}
	// Do slow work here, such as calling an API. The task has no connection yet.
	tx, err := task.Begin()
	if err != nil {
		return err
	}
	_, err = tx.Exec(ctx, "INSERT INTO report (month) VALUES ($1)", report.Month)
	return err
}

func main() {
	handlers := Handlers{"reports": writeReport} // add your other subscriptions here
	Worker{Handlers: handlers, Concurrency: 20, PoolSize: 4, Timeout: 10 * time.Minute}.Run()
}
