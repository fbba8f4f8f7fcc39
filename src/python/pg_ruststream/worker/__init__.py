"""The worker, which runs many tasks.  In the commands, it has these processes:

    worker                  claims (dispatcher), extends and settles (leases),
      |                     and starts and stops jobs (executor, children)
      +- zygote             has imported the application; forks and reaps
           +- child ..      one task at a time (child, runner), with one connection
           +- shared child  async tasks, row locks, and all tasks with --threads

A slot is the capacity to run one task.  A worker has `concurrency` slots, which the
dispatcher merely counts.  A task takes this way through the classes:

1. The Dispatcher has a free slot, and claims the task's row.  It creates a Job, which
   describes the work, and a Lease, which Leases extends for as long as the job lasts.
2. The Executor takes the job over in its own thread, and moves it through each State.
   Its subclass Children picks a child, or has the Zygote fork one, and sends the message
   Run over the child's Link.
3. In the child, the Runner creates an Execution, which is the child's view of the job.
   The execution runs an Attempt, which calls the task's function.  If the function has
   begun a transaction, the attempt acks the task in that transaction.
4. The runner sends the message End.  The executor gives the job an Ending, and returns
   it through the dispatcher's Mailbox.
5. The dispatcher frees the slot.  Unless the attempt has acked the task, Leases now
   settles it: successes together in the next round, and failures one by one.

After a timeout, a cancel or a shutdown, the executor interrupts step 3.  The task keeps
its slot, its key and its lease until its code has stopped.

There are three variations:

- A Worker inside an application has no children.  Its executor, Embedded, has the runner
  in the same process.
- A queue with row locks has no leases.  The job starts without a row, and a LockedQueue
  claims and settles one during step 3.
- In the plain edition, the Poller also has the server run SQL handlers.  Their slots are
  separate from the dispatcher's, and each is one of the poller's sessions.

All times are those of time.monotonic, which the processes share.
"""
