// The worker of examples/workers/go.
package main

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
)

func leaveEffect(ctx context.Context, tx pgx.Tx, task Task) error {
	fmt.Println(task.ID, "HANDLER")
	time.Sleep(20 * time.Millisecond)
	if _, err := tx.Exec(ctx, "SELECT leave_effect('tasks', $1)", task.ID); err != nil {
		return err
	}
	fmt.Println(task.ID, "SETTLE")
	return nil
}

func main() {
	Run("tasks", leaveEffect, 2, time.Minute)
}
