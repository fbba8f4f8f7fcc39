package main

import (
	"context"
	"os"
	"testing"

	"github.com/jackc/pgx/v5"
)

// The test calls the handler in a transaction, and rolls that back.
func TestReportHasTheMonthOfItsTask(t *testing.T) {
	ctx := context.Background()
	connection, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		t.Fatal(err)
	}
	defer connection.Close(ctx)
	tx, err := connection.Begin(ctx)
	if err != nil {
		t.Fatal(err)
	}
	defer tx.Rollback(ctx)

	if _, err := tx.Exec(ctx, "DELETE FROM report"); err != nil {
		t.Fatal(err)
	}
	begin := func() (pgx.Tx, error) { return tx, nil }
	if err := writeReport(ctx, &Task{Payload: []byte(`{"month": 5}`), Begin: begin}); err != nil {
		t.Fatal(err)
	}
	var month int
	if err := tx.QueryRow(ctx, "SELECT month FROM report").Scan(&month); err != nil || month != 5 {
		t.Fatalf("month %d, error %v", month, err)
	}
}
