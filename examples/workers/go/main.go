// Write a report for each task of the subscription "reports".
package main

import (
	"context"
	"encoding/json"
	"time"

	"github.com/jackc/pgx/v5"
)

func writeReport(ctx context.Context, tx pgx.Tx, task Task) error {
	var report struct{ Month int }
	if err := json.Unmarshal(task.Payload, &report); err != nil {
		return err
	}
	_, err := tx.Exec(ctx, "INSERT INTO report (month) VALUES ($1)", report.Month)
	return err
}

func main() {
	Run("reports", writeReport, 4, 10*time.Minute)
}
