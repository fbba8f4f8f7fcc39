"""The worker of the Node package, with each edition, directly and behind PgBouncer.

A third of the tasks defer their write, a third write in their transaction, and a third defer it in their transaction.
"""

import os
import subprocess

from process import Service
from programs import HERE, Example

POOLER = "PgBouncer"
SHARED = "deferred writes shared a commit"

# By default, PgBouncer waits 15 s after a failed login, which would only slow down the test.
POOLER_SETTINGS = """
[databases]
postgres = host={server} user=app
[pgbouncer]
listen_port = 5432
unix_socket_dir = {place}
auth_type = any
pool_mode = transaction
default_pool_size = 6
server_round_robin = 1
server_login_retry = 0
"""


class Node(Example):
    name = "The Node package"
    command = ["node", f"{HERE}/../../../src/node/torture.mjs"]

    def install(self):
        self.install_edition()
        self.sql("ALTER ROLE app SET search_path = app, ruststream_jobs")
        subprocess.run(
            [*self.command, "install"], env=os.environ | self.environment, check=True
        )

    def look(self):
        if (
            self.worker
            and not self.is_over.is_set()
            and self.worker.process.poll() is not None
        ):
            self.problems.append("The worker has exited, although it was not killed.")
            self.is_over.set()
        super().look()

    def has_written(self):
        """Ignore the tasks without a transaction, because their handlers return even if the server is away."""
        return any(
            step == "settlement" and task // 10 % 3
            for task, step in self.tasks.steps.items()
        )

    def finish(self):
        results = super().finish()
        commits = "SELECT 1 FROM effect GROUP BY xmin::text HAVING count(*) > 1"
        self.events[SHARED] = len(self.sql(commits))
        if not self.events[SHARED]:
            self.problems.append("No deferred writes have shared a commit.")
        return results


class PlainNode(Node):
    name = "The Node package with the plain SQL edition"
    server_settings = ""

    def install_edition(self):
        """Leave the installation to apply."""


class PooledNode(Node):
    name = f"{Node.name} behind PgBouncer"
    kinds = Node.kinds | {POOLER: 5}

    def worker_host(self):
        return self.place

    def install(self):
        with open(f"{self.place}/pgbouncer.ini", "w", encoding="utf-8") as file:
            file.write(POOLER_SETTINGS.format(server=self.host, place=self.place))
        self.pooler = Service(
            ["/usr/sbin/pgbouncer", file.name], f"{self.place}/pgbouncer.log"
        )
        self.cleanup.callback(self.pooler.end)
        is_ready = [
            f"{self.options.bindir}/pg_isready",
            "-q",
            "-h",
            self.place,
            "-d",
            "postgres",
        ]
        self.until(lambda: subprocess.call(is_ready) == 0, "PgBouncer", 0.05)
        super().install()

    def hit(self, kind, sessions):
        if kind != POOLER:
            return super().hit(kind, sessions)
        self.pooler.end()
        self.pooler.start()
        return []


class PooledPlainNode(PooledNode, PlainNode):
    name = f"{PlainNode.name} behind PgBouncer"


NODE_SUBJECTS = {
    "node": Node,
    "node-plain": PlainNode,
    "node-pooled": PooledNode,
    "node-plain-pooled": PooledPlainNode,
}
