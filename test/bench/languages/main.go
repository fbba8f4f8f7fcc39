// The workers of script/bench go: the example worker, and River with the same handler.
//
//	bench go PARALLEL
//	bench river|river_tx PARALLEL
//	bench migrate
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

const insert = "INSERT INTO result (task) VALUES ($1)"

type Args struct{ Number int }

func (Args) Kind() string { return "task" }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func handle(ctx context.Context, task *Task) error {
	var args Args
	if err := json.Unmarshal(task.Payload, &args); err != nil {
		return err
	}
	tx, err := task.Begin()
	if err != nil {
		return err
	}
	_, err = tx.Exec(ctx, insert, args.Number)
	return err
}

func runRiver(pool *pgxpool.Pool, parallel int, completesInTransaction bool) {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[Args]) error {
		if !completesInTransaction {
			_, err := pool.Exec(ctx, insert, job.Args.Number)
			return err
		}
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, insert, job.Args.Number); err != nil {
				return err
			}
			_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
			return err
		})
	}))
	client := must(river.NewClient(riverpgxv5.New(pool), &river.Config{
		// With its default of 100 ms, River would fetch only ten times per second.
		FetchCooldown: river.FetchCooldownMin,
		Queues:        map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: parallel}},
		Workers:       workers,
	}))
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	must(0, client.Start(context.Background()))
	<-stopping.Done()
	must(0, client.Stop(context.Background()))
}

func main() {
	ctx := context.Background()
	pool := must(pgxpool.New(ctx, "pool_max_conns=20"))
	switch os.Args[1] {
	case "go":
		parallel := must(strconv.Atoi(os.Args[2]))
		Worker{Handlers: Handlers{"task": handle}, Concurrency: parallel, PoolSize: 20, Timeout: time.Minute}.Run()
	case "migrate":
		must(must(rivermigrate.New(riverpgxv5.New(pool), nil)).Migrate(ctx, rivermigrate.DirectionUp, nil))
	default:
		runRiver(pool, must(strconv.Atoi(os.Args[2])), os.Args[1] == "river_tx")
	}
}
