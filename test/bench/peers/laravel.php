<?php
// Use Laravel's database queue.  PATH is the file of SQLite, or the socket of MariaDB.
//
//   php laravel.php sqlite|mysql PATH create
//   php laravel.php sqlite|mysql PATH publish TASKS
//   php laravel.php sqlite|mysql PATH work            run the loop of "artisan queue:work --stop-when-empty"

require '/usr/share/php/Illuminate/autoload.php';

use Illuminate\{Bus, Contracts, Database, Events, Foundation, Queue};

class Insert implements Contracts\Queue\ShouldQueue
{
    public function __construct(public int $number)
    {
    }

    public function handle()
    {
        Database\Capsule\Manager::insert(
            'INSERT INTO effect (job, payload) VALUES (?, ?)',
            [$this->number, "{\"n\": $this->number}"]
        );
    }
}

class ExitOnError extends Foundation\Exceptions\Handler
{
    public function report(Throwable $error)
    {
        fwrite(STDERR, "$error\n");
        exit(1);
    }
}

[, $driver, $path, $command] = $argv;

$container = new Illuminate\Container\Container();
$events = new Events\Dispatcher($container);
$container->instance(Contracts\Container\Container::class, $container);
$container->instance(Contracts\Events\Dispatcher::class, $events);
$container->instance(Contracts\Bus\Dispatcher::class, new Bus\Dispatcher($container));

$database = new Database\Capsule\Manager($container);
$database->addConnection(['driver' => $driver] + match ($driver) {
    'sqlite' => ['database' => $path],
    'mysql' => ['database' => 'app', 'unix_socket' => $path, 'username' => 'root'],
});
$database->setAsGlobal();
$container->instance('db', $database->getDatabaseManager());

$queue = new Queue\Capsule\Manager($container);
$queue->addConnection(['driver' => 'database', 'table' => 'laravel_jobs', 'queue' => 'default']);

switch ($command) {
    case 'create':
        // These are the columns and the index of "artisan queue:table".
        $database->schema()->create('laravel_jobs', function ($table) {
            $table->id();
            $table->string('queue')->index();
            $table->longText('payload');
            $table->unsignedTinyInteger('attempts');
            foreach (['reserved_at', 'available_at', 'created_at'] as $time) {
                $table->unsignedInteger($time)->nullable($time === 'reserved_at');
            }
        });
        break;
    case 'publish':
        foreach (array_chunk(range(1, (int) $argv[4]), 1000) as $numbers) {
            $queue->getConnection()->bulk(array_map(fn ($number) => new Insert($number), $numbers));
        }
        break;
    case 'work':
        $worker = new Queue\Worker($queue->getQueueManager(), $events, new ExitOnError($container), fn () => false);
        exit($worker->daemon('default', 'default', new Queue\WorkerOptions(sleep: 0, stopWhenEmpty: true)));
}
