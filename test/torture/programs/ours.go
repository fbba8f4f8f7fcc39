// The worker of examples/workers/go.
package main

import (
	"context"
	"fmt"
	"time"
)

func leaveEffect(ctx context.Context, task *Task) error {
	fmt.Println(task.ID, "HANDLER")
	time.Sleep(20 * time.Millisecond)
	tx, err := task.Begin()
	if err != nil {
		return err
	}
	if _, err := tx.Exec(ctx, "SELECT leave_effect('tasks', $1)", task.ID); err != nil {
		return err
	}
	fmt.Println(task.ID, "SETTLE")
	return nil
}

func main() {
	Worker{Handlers: Handlers{"tasks": leaveEffect}, Concurrency: 2, PoolSize: 2, Timeout: time.Minute}.Run()
}
