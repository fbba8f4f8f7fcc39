"""The worker, which runs many tasks.  In the commands, it has these processes:

    worker                  claims (dispatcher), extends and settles (leases),
      |                     and starts and stops jobs (executor, children)
      +- zygote             has imported the application; forks and reaps
           +- child ..      one task at a time (child, runner), with one connection
           +- shared child  async tasks, row locks, and defs with --threads

A Worker inside an application has its runner in the same process (embedded).
In the plain edition, the worker also has the server run SQL handlers (poller).

A task keeps its slot, its key and its lease until its code has ended.  All times are
those of time.monotonic, which the processes share.
"""
