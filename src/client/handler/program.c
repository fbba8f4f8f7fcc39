/*-------------------------------------------------------------------------
 *
 * program.c
 *	  A program as the handler.  It reads the payload from standard input.
 *
 * Each exit status but 0 is a failure, because ordinary programs use many numbers for their errors.
 * After status 0, the file that RUSTSTREAM_OUTCOME names has the outcome (outcome_file.c).  The
 * program's output goes to the worker's log, and a failure keeps its beginning and its end.
 *
 * The environment has RUSTSTREAM_SUBSCRIPTION, RUSTSTREAM_QUEUE, RUSTSTREAM_ID, RUSTSTREAM_ATTEMPT,
 * RUSTSTREAM_HEADERS and RUSTSTREAM_IDEMPOTENCY_KEY.
 *
 * For a batch, the program gets one line of JSON per row (batch_text.c), and RUSTSTREAM_ROWS
 * instead of the variables of a single row.
 *
 * /bin/sh runs the command in a new process group.  To cancel it, the worker sends SIGTERM to the
 * group, and later SIGKILL if the program is still running.
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <spawn.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

extern char **environ;

/* The time that a program has after a SIGTERM. */
#define TERM_TIME (5 * RS_SECOND)

/* The most environment variables that describe a delivery. */
#define MAX_VARIABLES 7

/* A status that waitpid never returns. */
#define STATUS_UNKNOWN (-1)

/* The default capacity of a pipe. */
#define PIPE_SIZE 65536

/* Longer lines are split in the log.  A notice has room for this even if each byte is escaped. */
#define MAX_LINE 800

/* The bytes that are kept of each stream.  Both fit into the 8,000 bytes that PostgreSQL stores. */
#define KEPT_SIZE 3990

/* Of a longer stream, these bytes come from the end, and the others from the beginning. */
#define TAIL_SIZE 3000

/* The text that stands for the omitted middle of a stream. */
#define GAP "\n[...]\n"

/* The standard output or standard error of a program. */
typedef struct stream
{
	const rs_call *call;
	int pipe[2];              /* -1: closed */
	char kept[KEPT_SIZE + 1]; /* terminated */
	size_t kept_length;
	size_t tail_offset;  /* where the bytes after the gap begin, or 0 without a gap */
	char line[MAX_LINE]; /* the bytes that are not logged yet; not terminated */
	int line_length;
} stream;

static void
close_file(int *file)
{
	if (*file >= 0)
		(void) close(*file);
	*file = -1;
}

/* --------------------------------------------------------------- starting */

/* Copy the command's first word.  Return false if it has special characters. */
static bool
read_first_word(const char *program, char word[PATH_MAX])
{
	size_t length;

	program += strspn(program, " \t\n");
	length = strcspn(program, " \t\n;|&<>");
	return snprintf(word, PATH_MAX, "%.*s", (int) length, program) < PATH_MAX && length > 0 &&
		   strpbrk(word, "$`\"'\\*?[]{}()~=#") == NULL;
}

/* Find the executable file that a word names, as a path or in a directory of PATH. */
static bool
find_file(const char *word, char path[2 * PATH_MAX])
{
	if (strchr(word, '/') != NULL)
		return access(strcpy(path, word), X_OK) == 0;
	/* "." is a command of the shell, although each directory has this entry. */
	for (const char *at = getenv("PATH"); at != NULL && *word != '.'; at = strchr(at, ':'))
	{
		at += *at == ':';
		(void) snprintf(path, 2 * PATH_MAX, "%.*s/%s", (int) strcspn(at, ":"), at, word);
		if (access(path, X_OK) == 0)
			return true;
	}
	return false;
}

/* Prefix a simple command with "exec", so that its exit status is not lost after a SIGTERM. */
static const char *
make_command(rs_arena *arena, const char *program)
{
	char word[PATH_MAX];
	char file[2 * PATH_MAX];
	bool is_single = strpbrk(program, ";|&\n") == NULL && read_first_word(program, word) &&
					 find_file(word, file);

	if (is_single)
		return rs_print(arena, "exec %s", program);
	return program;
}

/* Create the environment.  The variables of the delivery come first. */
static char **
make_environment(rs_arena *arena, const rs_call *call, const char *outcome_path)
{
	const ruststream_delivery *delivery = call->tasks[0];
	size_t count = 0;
	char **result;
	int n = 0;

	while (environ[count] != NULL)
		count++;
	result = rs_alloc(arena, (MAX_VARIABLES + count + 1) * sizeof(char *));
	if (result == NULL)
		return NULL;
	result[n++] = rs_print(arena, "RUSTSTREAM_SUBSCRIPTION=%s", delivery->subscription);
	result[n++] = rs_print(arena, "RUSTSTREAM_QUEUE=%s", delivery->queue);
	result[n++] = rs_print(arena, "RUSTSTREAM_OUTCOME=%s", outcome_path);
	if (call->is_batch)
		result[n++] = rs_print(arena, "RUSTSTREAM_ROWS=%d", call->count);
	else
	{
		const char *key = rs_request_key(arena, delivery, call->is_scheduled);

		if (key == NULL)
			return NULL;
		result[n++] = rs_print(arena, "RUSTSTREAM_IDEMPOTENCY_KEY=%s", key);
		result[n++] = rs_print(arena, "RUSTSTREAM_ID=%s", delivery->id);
		result[n++] = rs_print(arena, "RUSTSTREAM_ATTEMPT=%lld", (long long) delivery->attempt);
		result[n++] = rs_print(arena, "RUSTSTREAM_HEADERS=%s",
							   delivery->headers != NULL ? delivery->headers : "{}");
	}
	assert(n <= MAX_VARIABLES);
	for (size_t i = 0; i < count; i++)
	{
		/* Omit our secrets, which programs do not need. */
		if (strncmp(environ[i], "RUSTSTREAM_", 11) != 0)
			result[n++] = environ[i];
	}
	if (arena->is_exhausted)
		return NULL;
	return result;
}

/*
 * Return an unnamed file with the program's input, or -1.  Unlike a pipe, it raises no SIGPIPE if
 * the program does not read it, and it is complete even if the worker is killed.
 */
static int
make_input(const rs_call *call, const char *directory)
{
	size_t length = call->tasks[0]->payload_length;
	const char *bytes = call->tasks[0]->payload;
	char *rows = NULL;
	int file;

	if (call->is_batch)
	{
		bytes = rows = rs_rows_as_json(call, false, &length);
		if (rows == NULL)
			return -1;
	}
	file = rs_anonymous_file(directory);
	for (size_t done = 0; file >= 0 && done < length;)
	{
		ssize_t written = pwrite(file, bytes + done, length - done, (off_t) done);

		if (written >= 0)
			done += (size_t) written;
		else if (errno != EINTR)
			close_file(&file);
	}
	free(rows);
	return file;
}

/*
 * Start the program with its three standard files in a new process group, with no signal blocked.
 * Return 0 or an error number.
 */
static int
spawn(const char *program, char **environment, const int files[3], pid_t *pid)
{
	char *const arguments[] = {(char *) "sh", (char *) "-c", (char *) program, NULL};
	posix_spawn_file_actions_t actions;
	posix_spawnattr_t attributes;
	sigset_t signals;
	short flags = POSIX_SPAWN_SETPGROUP | POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF;
	int problem = 0;

	/* These calls allocate nothing, and their arguments are valid. */
	(void) posix_spawn_file_actions_init(&actions);
	(void) posix_spawnattr_init(&attributes);
	sigemptyset(&signals);
	(void) posix_spawnattr_setsigmask(&attributes, &signals);
	sigaddset(&signals, SIGPIPE);
	sigaddset(&signals, SIGINT);
	sigaddset(&signals, SIGTERM);
	(void) posix_spawnattr_setsigdefault(&attributes, &signals);

	for (int i = 0; i < 3 && problem == 0; i++)
		problem = posix_spawn_file_actions_adddup2(&actions, files[i], i);
	if (problem == 0)
		problem = rs_spawn_only_standard_files(&actions, &flags);
	(void) posix_spawnattr_setflags(&attributes, flags);
	if (problem == 0)
		problem = posix_spawn(pid, "/bin/sh", &actions, &attributes, arguments, environment);
	posix_spawnattr_destroy(&attributes);
	posix_spawn_file_actions_destroy(&actions);
	return problem;
}

/* ---------------------------------------------------------------- waiting */

/* Log the collected line, if there is one.  Name its row, because programs run in parallel. */
static void
log_line(stream *from)
{
	const rs_call *call = from->call;

	if (from->line_length > 0)
		rs_notice(call->log, "subscription \"%s\": %s %.100s: %.*s", call->tasks[0]->subscription,
				  call->is_batch ? "batch of row" : "row", call->tasks[0]->id, from->line_length,
				  from->line);
	from->line_length = 0;
}

/* Add a byte to the line for the log. */
static void
log_byte(stream *from, char byte)
{
	/* Split a long line between characters.  One that starts here can have four bytes. */
	int needed = (unsigned char) byte >= 0xC0 ? 4 : 1;
	bool ends_line = byte == '\n' || byte == '\r';

	if (ends_line || from->line_length + needed > MAX_LINE)
		log_line(from);
	/* Stack traces are indented with tabs, which the log would show as escapes. */
	if (!ends_line)
		from->line[from->line_length++] = byte != '\t' ? byte : ' ';
}

/* Append bytes to the kept ones.  If they do not fit, drop the oldest bytes of the tail. */
static void
keep_bytes(stream *from, const char *bytes, size_t length)
{
	size_t fitting = MIN(length, KEPT_SIZE - from->kept_length);
	size_t added = MIN(length - fitting, TAIL_SIZE);
	char *tail;

	memcpy(from->kept + from->kept_length, bytes, fitting);
	from->kept_length += fitting;
	if (added == 0)
		return;
	from->tail_offset = KEPT_SIZE - TAIL_SIZE;
	tail = from->kept + from->tail_offset;
	memcpy(tail - (sizeof(GAP) - 1), GAP, sizeof(GAP) - 1);
	memmove(tail, tail + added, TAIL_SIZE - added);
	memcpy(tail + TAIL_SIZE - added, bytes + length - added, added);
}

/* Read up to PIPE_SIZE bytes from a readable pipe. */
static void
read_stream(stream *from)
{
	char buffer[PIPE_SIZE];
	ssize_t got = read(from->pipe[0], buffer, sizeof(buffer));

	if (got == 0 || (got < 0 && errno != EINTR))
		close_file(&from->pipe[0]);
	if (got <= 0)
		return;
	for (ssize_t i = 0; i < got; i++)
	{
		/* A zero byte would hide the rest of the text. */
		if (buffer[i] == '\0')
			buffer[i] = '?';
		log_byte(from, buffer[i]);
	}
	keep_bytes(from, buffer, (size_t) got);
}

/*
 * Read the bytes that a program has left in a pipe at its exit, and make the text fit for storing.
 * Do not wait for more, because processes that the program has left running may write forever.
 */
static void
finish_stream(stream *from)
{
	int left = 0;

	if (from->pipe[0] >= 0)
		(void) ioctl(from->pipe[0], FIONREAD, &left);
	for (; left > 0; left -= PIPE_SIZE)
		read_stream(from);
	log_line(from);
	while (from->kept_length > 0 && strchr(" \r\n\t", from->kept[from->kept_length - 1]) != NULL)
		from->kept[--from->kept_length] = '\0';
	rs_make_utf8(from->kept);
}

static void
read_streams(stream *output, stream *errors, int timeout_ms)
{
	struct pollfd ends[2] = {{.fd = output->pipe[0], .events = POLLIN},
							 {.fd = errors->pipe[0], .events = POLLIN}};

	(void) poll(ends, 2, timeout_ms);
	if (ends[0].revents != 0)
		read_stream(output);
	if (ends[1].revents != 0)
		read_stream(errors);
}

/*
 * Wait for the program, and return its status from waitpid.  If the call is cancelled meanwhile,
 * kill the program, and set *was_terminated.
 */
static int
await(pid_t pid, stream *output, stream *errors, const rs_call *call, bool *was_terminated)
{
	int64_t cancelled_at = 0;
	bool is_killed = false;
	int status;
	pid_t ended = 0;

	assert(pid > 0); /* kill(0, ..) would signal our own group */
	for (;;)
	{
		int timeout_ms = RS_CANCEL_INTERVAL_MS;

		if (ended == 0)
			ended = waitpid(pid, &status, WNOHANG);
		/* After a SIGTERM, also wait for the rest of the group, which may outlive the shell. */
		if (ended != 0 && (cancelled_at == 0 || is_killed || kill(-pid, 0) != 0))
			break;
		if (call->is_cancelled(call->arg) && cancelled_at == 0)
		{
			/* is_cancelled can wait for the server, so the program may have finished by now. */
			ended = waitpid(pid, &status, WNOHANG);
			if (ended != 0)
				break;
			(void) kill(-pid, SIGTERM);
			*was_terminated = true;
			cancelled_at = rs_monotonic();
		}
		else if (cancelled_at != 0 && rs_monotonic() - cancelled_at > TERM_TIME)
			is_killed = kill(-pid, SIGKILL) == 0;
		/* A program that has closed both pipes is usually about to end. */
		if (output->pipe[0] < 0 && errors->pipe[0] < 0)
			timeout_ms = 2;
		read_streams(output, errors, timeout_ms);
	}
	finish_stream(output);
	finish_stream(errors);
	if (ended != pid)
		return STATUS_UNKNOWN;
	return status;
}

/* -------------------------------------------------------------- its answer */

static bool
names_error(const char *line)
{
	return strstr(line, "Error") != NULL || strstr(line, "Exception") != NULL ||
		   strstr(line, "panic: ") != NULL || strstr(line, "fatal error: ") != NULL;
}

/*
 * Return the line at the end of a stream that probably describes a failure.  This
 * destroys the text.
 *
 * It is the last line, unless a line names an error and indented lines follow, as in the stack
 * traces of many languages.  A wrong guess affects only the message, so keep this rule simple.
 */
static const char *
find_headline(char *text)
{
	const char *last = "";
	const char *error = NULL;
	bool has_trace = false;
	char *rest;

	for (const char *line = strtok_r(text, "\r\n", &rest); line != NULL;
		 line = strtok_r(NULL, "\r\n", &rest))
	{
		size_t indent = strspn(line, " \t");

		/* Rust prints one of these after its message. */
		if (strcmp(line, "stack backtrace:") == 0)
			break;
		if (strncmp(line, "note: ", 6) == 0)
			continue;
		last = line + indent;
		if (indent > 0)
			has_trace = true;
		else if (names_error(line))
		{
			error = line;
			has_trace = false;
		}
	}
	return error != NULL && has_trace ? error : last;
}

/* Return the kept text of both streams, or NULL if they are empty or memory is exhausted. */
static char *
make_detail(rs_arena *arena, const char *output, const char *errors)
{
	if (output[0] == '\0' && errors[0] == '\0')
		return NULL;
	return rs_print(arena, "%s%s%s", output, output[0] != '\0' && errors[0] != '\0' ? "\n" : "",
					errors);
}

/* Return true if the program has exited with 0.  Otherwise set the error, which quotes "why". */
static bool
check_status(int status, const char *why, rs_error *error)
{
	const char *colon = why[0] != '\0' ? ": " : "";

	if (status == STATUS_UNKNOWN)
		return rs_error_set(error, RUSTSTREAM_SYSTEM, "",
							"Wait for children by their pids, because waitpid(-1, ..) also "
							"collects the library's child processes.",
							"other code in this process has collected the program's exit status");
	if (!WIFEXITED(status))
		return rs_error_set(error, RUSTSTREAM_DATABASE, "", NULL,
							"%.900s%sthe program was ended by signal %d", why, colon,
							WTERMSIG(status));
	if (WEXITSTATUS(status) != 0)
		return rs_error_set(error, RUSTSTREAM_DATABASE, "", NULL,
							"%.900s%sthe program ended with status %d", why, colon,
							WEXITSTATUS(status));
	return true;
}

/* Half of what Linux allows for one environment variable. */
#define LARGE_HEADERS 65536

/* Run a program, and set the answer's duration and detail.  Return true if it has succeeded. */
static bool
execute(const rs_call *call, const rs_outcome_file *file, rs_answer *answer, bool *was_terminated,
		rs_error *error)
{
	rs_arena arena = {0};
	const char *command = make_command(&arena, call->program);
	char **environment = make_environment(&arena, call, file->path);
	stream output = {.call = call, .pipe = {-1, -1}};
	stream errors = {.call = call, .pipe = {-1, -1}};
	int input = make_input(call, file->directory);
	bool done;
	int problem = ENOMEM;
	pid_t pid = 0;
	int64_t started_at = rs_monotonic();

	if (input < 0 || !rs_pipe(output.pipe, 0) || !rs_pipe(errors.pipe, 0))
		problem = errno;
	else if (environment != NULL)
		problem = spawn(command, environment, (int[]){input, output.pipe[1], errors.pipe[1]}, &pid);
	rs_arena_free(&arena);
	close_file(&input);
	close_file(&output.pipe[1]);
	close_file(&errors.pipe[1]);

	/* With smaller headers, the cause is the command or our environment, and not the task. */
	answer->undecodable = problem == E2BIG && !call->is_batch &&
						  rs_text(call->tasks[0]->headers).length > LARGE_HEADERS;
	if (answer->undecodable)
		done =
			rs_error_set(error, RUSTSTREAM_DATABASE, "54000", "Move large data into the payload.",
						 "the task's headers are too large for the environment of a program");
	else if (problem != 0)
		done = rs_error_set(error, RUSTSTREAM_SYSTEM, "", NULL,
							"the program could not be started: %s", strerror(problem));
	else
	{
		int status = await(pid, &output, &errors, call, was_terminated);
		/* Some frameworks, such as Laravel, print their exceptions to standard output. */
		stream *quoted = errors.kept_length > 0 ? &errors : &output;

		answer->duration = rs_monotonic() - started_at;
		answer->detail = make_detail(call->arena, output.kept, errors.kept);
		done = check_status(status, find_headline(quoted->kept + quoted->tail_offset), error);
		/* A timeout is a failure even if the program has written an outcome. */
		if (done && call->has_timed_out(call->arg))
			done = rs_error_set(error, RUSTSTREAM_DATABASE, "", NULL, "the program has timed out");
	}
	close_file(&output.pipe[0]);
	close_file(&errors.pipe[0]);
	return done;
}

static void
set_answers(const rs_call *call, const rs_answer *answer)
{
	for (int i = 0; i < call->count; i++)
		*call->answers[i] = *answer;
}

/* Run a program.  Return false, and set the error, if it has failed for all tasks. */
bool
rs_program_run(const rs_call *call, rs_error *error)
{
	rs_answer common = {.outcome = RS_OUTCOME_ACK};
	rs_outcome_file file = {0};
	bool was_terminated = false;
	bool done = false;

	if (rs_outcome_file_create(&file, error))
	{
		if (execute(call, &file, &common, &was_terminated, error))
		{
			set_answers(call, &common);
			done = rs_outcome_file_read(&file, call, was_terminated, error);
		}
		rs_outcome_file_remove(&file);
	}
	if (!done)
		set_answers(call, &common);
	return done;
}

/* --------------------------------------------------------------- checking */

/* Return true if the shell knows a command, or if the shell cannot be asked. */
static bool
command_exists(const char *name)
{
	char text[2 * PATH_MAX];
	int null = open("/dev/null", O_RDWR | O_CLOEXEC);
	int status = 0;
	pid_t pid;

	(void) snprintf(text, sizeof(text), "command -v %s", name);
	if (null >= 0 && spawn(text, environ, (int[]){null, null, null}, &pid) == 0)
	{
		while (waitpid(pid, &status, 0) < 0 && errno == EINTR)
			continue;
	}
	close_file(&null);
	return status == 0;
}

/*
 * Refuse a script whose first line ends with CRLF.  The system or the shell would take the CR for a
 * part of the line's last word, and report only that this word is not found.
 */
static bool
check_line_ends(const char *path, rs_error *error)
{
	struct stat status;
	char line[256];
	FILE *file = stat(path, &status) == 0 && S_ISREG(status.st_mode) ? fopen(path, "re") : NULL;
	bool has_crlf;

	if (file == NULL)
		return true;
	has_crlf = fgets(line, sizeof(line), file) != NULL && strstr(line, "\r\n") != NULL;
	(void) fclose(file);
	/* These interpreters ignore a CR after their options. */
	if (!has_crlf || strstr(line, "perl -") != NULL || strstr(line, "ruby -") != NULL ||
		strstr(line, "env -S") != NULL)
		return true;
	return rs_error_set(error, RUSTSTREAM_REFUSED, "",
						"Save it with LF, for example with dos2unix.",
						"the script \"%s\" cannot be started: its lines end with CRLF", path);
}

/* Check the file that a command runs, or for a command such as "sh job.sh" the shell's script. */
static bool
check_script(const char *program, const char *file, rs_error *error)
{
	const char *arguments = program + strspn(program, " \t\n");
	char script[PATH_MAX];

	arguments += strcspn(arguments, " \t\n");
	if (rs_is_among(strrchr(file, '/') + 1, "sh bash dash") && read_first_word(arguments, script))
		return check_line_ends(script, error);
	return check_line_ends(file, error);
}

/*
 * Check that this process can call a command or a URL.  If it cannot, no task is at fault, so the
 * caller must claim none.  Only a first word without special characters is checked.
 */
bool
rs_program_check(const char *program, rs_error *error)
{
	struct sigaction action;
	char path[PATH_MAX];
	char file[2 * PATH_MAX];

	if (rs_is_http(program))
		return rs_http_check(program, true, error);
	/* An empty command, such as an unset variable, would acknowledge every task. */
	if (program[strspn(program, " \t\n")] == '\0')
		return rs_error_set(error, RUSTSTREAM_REFUSED, "", NULL, "the command is empty");
	/* If SIGCHLD is ignored, exit statuses are lost, so a success would look like a failure. */
	if (sigaction(SIGCHLD, NULL, &action) == 0 &&
		(action.sa_handler == SIG_IGN || (action.sa_flags & SA_NOCLDWAIT) != 0))
		return rs_error_set(error, RUSTSTREAM_REFUSED, "",
							"Set SIGCHLD to SIG_DFL, or to a handler, without SA_NOCLDWAIT.",
							"programs cannot run while this process ignores SIGCHLD");
	if (!rs_outcome_file_check(error))
		return false;
	if (!read_first_word(program, path))
		return true;
	if (find_file(path, file))
		return check_script(program, file, error);
	if (strchr(path, '/') == NULL)
		return command_exists(path) ||
			   rs_error_set(
				   error, RUSTSTREAM_REFUSED, "",
				   "Correct the name, or install the program in a directory of the worker's PATH.",
				   "the program \"%s\" cannot be started: it is not found", path);
	return rs_error_set(error, RUSTSTREAM_REFUSED, "",
						"Correct the path, or install the program there.",
						"the program \"%s\" cannot be started: %s", path, strerror(errno));
}
