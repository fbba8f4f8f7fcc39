// A worker for River.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

var transactional = flag.Bool("transactional", false, "complete each job in the transaction of its handler")

type task struct{}

func (task) Kind() string { return "task" }

type execute func(context.Context, string, ...any) (pgconn.CommandTag, error)

func leaveEffect(ctx context.Context, exec execute, id int64) error {
	fmt.Println(id, "HANDLER")
	time.Sleep(20 * time.Millisecond)
	if _, err := exec(ctx, "SELECT leave_effect('tasks', $1)", id); err != nil {
		return err
	}
	fmt.Println(id, "SETTLE")
	return nil
}

type worker struct {
	river.WorkerDefaults[task]
	pool *pgxpool.Pool
}

func (w *worker) Work(ctx context.Context, job *river.Job[task]) error {
	if !*transactional {
		return leaveEffect(ctx, w.pool.Exec, job.ID)
	}
	return pgx.BeginFunc(ctx, w.pool, func(tx pgx.Tx) error {
		if err := leaveEffect(ctx, tx.Exec, job.ID); err != nil {
			return err
		}
		_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
		return err
	})
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func install(ctx context.Context, driver *riverpgxv5.Driver) {
	must(must(rivermigrate.New(driver, nil)).Migrate(ctx, rivermigrate.DirectionUp, nil))
	build, _ := debug.ReadBuildInfo()
	for _, module := range build.Deps {
		if module.Path == "github.com/riverqueue/river" {
			fmt.Println(module.Version[1:])
		}
	}
}

func main() {
	flag.Parse()
	ctx := context.Background()
	pool := must(pgxpool.New(ctx, os.Getenv("DATABASE_URL")))
	config := river.Config{
		Queues:  map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 2}},
		Workers: river.NewWorkers(),
	}
	switch flag.Arg(0) {
	case "install":
		install(ctx, riverpgxv5.New(pool))
		return
	case "release":
		// By default, River rescues the jobs of a killed worker after an hour.
		config.JobTimeout = 10 * time.Second
		config.RescueStuckJobsAfter = 10 * time.Second
		config.Queues[river.QueueDefault] = river.QueueConfig{MaxWorkers: 20}
	}
	river.AddWorker(config.Workers, &worker{pool: pool})
	client := must(river.NewClient(riverpgxv5.New(pool), &config))
	stopping, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	if err := client.Start(ctx); err != nil {
		log.Fatal(err)
	}
	<-stopping.Done()
	if err := client.Stop(ctx); err != nil {
		log.Fatal(err)
	}
}
