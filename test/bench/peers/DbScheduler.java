import com.github.kagkarlsson.scheduler.Scheduler;
import com.github.kagkarlsson.scheduler.jdbc.MySQL8JdbcCustomization;
import com.github.kagkarlsson.scheduler.task.helper.Tasks;
import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/**
 * For each line "SOCKET THREADS TASKS MODE" of the input, run that many tasks with db-scheduler, and print a line.
 * MODE is its way to poll: "fetch" or "lock-and-fetch".
 * One process serves all rounds, because Java is slow until it has compiled the code.
 */
public class DbScheduler {
    private static final int PREFETCH = 20;
    private static final String INSERT = "INSERT INTO effect (job, payload, worker) VALUES (?, ?, ?)";

    public static void main(String[] arguments) throws InterruptedException {
        var input = new Scanner(System.in);
        while (input.hasNext()) {
            try (var pool = new HikariDataSource()) {
                pool.setJdbcUrl("jdbc:mariadb://localhost/app?user=root&sslMode=disable&localSocket=" + input.next());
                pool.setTransactionIsolation("TRANSACTION_READ_COMMITTED");
                int threads = input.nextInt();
                pool.setMaximumPoolSize(threads + 2);
                work(pool, threads, input.nextInt(), input.next());
            }
            System.out.println("finished");
        }
    }

    private static void work(HikariDataSource pool, int threads, int tasks, String mode)
        throws InterruptedException {
        var remaining = new CountDownLatch(tasks);
        var task = Tasks.oneTime("insert").execute((instance, context) -> {
            insert(pool, Long.parseLong(instance.getId()));
            remaining.countDown();
        });
        var builder = Scheduler.create(pool, task)
            .threads(threads)
            .pollingInterval(Duration.ofMillis(100))
            .alwaysPersistTimestampInUTC();
        if (mode.equals("lock-and-fetch")) {
            // Its dialect for MariaDB refuses this mode, but the one for MySQL works there too.
            builder.jdbcCustomization(new MySQL8JdbcCustomization(true)).pollUsingLockAndFetch(0.5, PREFETCH);
        } else {
            builder.pollUsingFetchAndLockOnExecute(0.5, PREFETCH);
        }
        var scheduler = builder.build();
        scheduler.start();
        boolean finished = remaining.await(2, TimeUnit.MINUTES);
        scheduler.stop();
        if (!finished) {
            throw new IllegalStateException("not every task has run");
        }
    }

    private static void insert(HikariDataSource pool, long number) {
        try (var connection = pool.getConnection();
             var statement = connection.prepareStatement(INSERT)) {
            statement.setLong(1, number);
            statement.setString(2, "{\"n\": " + number + "}");
            statement.setLong(3, Thread.currentThread().getId());
            statement.executeUpdate();
        } catch (SQLException error) {
            throw new IllegalStateException(error);
        }
    }
}
