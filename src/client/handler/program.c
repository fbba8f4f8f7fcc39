/*-------------------------------------------------------------------------
 *
 * program.c
 *	  A program as the handler.  It reads the payload from standard input, and its exit status is
 *	  the outcome:
 *
 *		0		ack
 *		10		retry
 *		11		retry_after; a number on the first line of its output is the delay in seconds
 *		12		discard
 *		13		dead_letter
 *		14		the payload does not decode
 *		15		snooze, with a delay as for 11
 *		other	a failure; the last line of its standard error says why
 *
 * With 10 to 13, the first line of the output is the reason (with 11, the text after the number).
 * The environment has RUSTSTREAM_SUBSCRIPTION, RUSTSTREAM_QUEUE, RUSTSTREAM_ID, RUSTSTREAM_ATTEMPT
 * and RUSTSTREAM_HEADERS.
 *
 * For a batch, the program gets one line of JSON per row (batch_text.c), and RUSTSTREAM_ROWS
 * instead of the variables of a single row.  With status 0, it may print one outcome per row.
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
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

/* The time that a program has after a SIGTERM. */
#define TERM_TIME (5 * RS_SECOND)

/* The exit statuses that are listed above. */
enum
{
	EXIT_RETRY = 10,
	EXIT_RETRY_AFTER,
	EXIT_DISCARD,
	EXIT_DEAD_LETTER,
	EXIT_UNDECODABLE,
	EXIT_SNOOZE
};

/* The most environment variables that describe a delivery. */
#define MAX_VARIABLES 5

/* A status that waitpid never returns. */
#define STATUS_UNKNOWN (-1)

/* The default capacity of a pipe. */
#define PIPE_SIZE 65536

/* The bytes that are kept of each line of the standard output. */
#define MAX_LINE 1024

/* The standard output or standard error of a program. */
typedef struct stream
{
	int pipe[2]; /* -1: closed */
	char *text;  /* terminated; has room for limit + 1 bytes */
	size_t length;
	size_t limit;
	size_t line_length; /* the bytes that were read since the last line end */
	bool keeps_end;     /* if the text is too long, keep its end instead of its beginning */
	bool is_cut;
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

/* Return true if a word names an executable file, as a path or in a directory of PATH. */
static bool
is_file(const char *word)
{
	char path[2 * PATH_MAX];

	if (strchr(word, '/') != NULL)
		return access(word, X_OK) == 0;
	/* "." is a command of the shell, although each directory has this entry. */
	for (const char *at = getenv("PATH"); at != NULL && *word != '.'; at = strchr(at, ':'))
	{
		at += *at == ':';
		(void) snprintf(path, sizeof(path), "%.*s/%s", (int) strcspn(at, ":"), at, word);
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
	bool is_single =
		strpbrk(program, ";|&\n") == NULL && read_first_word(program, word) && is_file(word);

	if (is_single)
		return rs_print(arena, "exec %s", program);
	return program;
}

/* Create the environment.  The variables of the delivery come first. */
static char **
make_environment(rs_arena *arena, const rs_call *call)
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
	if (call->is_batch)
		result[n++] = rs_print(arena, "RUSTSTREAM_ROWS=%d", call->count);
	else
	{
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
 * Return a file in memory with the program's input, or -1.  Unlike a pipe, it raises no SIGPIPE if
 * the program does not read it, and it is complete even if the worker is killed.
 */
static int
make_input(const rs_call *call)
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
	file = memfd_create("ruststream", MFD_CLOEXEC);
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
	int problem = 0;

	/* These calls allocate nothing, and their arguments are valid. */
	(void) posix_spawn_file_actions_init(&actions);
	(void) posix_spawnattr_init(&attributes);
	(void) posix_spawnattr_setflags(&attributes, POSIX_SPAWN_SETPGROUP | POSIX_SPAWN_SETSIGMASK |
													 POSIX_SPAWN_SETSIGDEF);
	sigemptyset(&signals);
	(void) posix_spawnattr_setsigmask(&attributes, &signals);
	sigaddset(&signals, SIGPIPE);
	sigaddset(&signals, SIGINT);
	sigaddset(&signals, SIGTERM);
	(void) posix_spawnattr_setsigdefault(&attributes, &signals);

	for (int i = 0; i < 3 && problem == 0; i++)
		problem = posix_spawn_file_actions_adddup2(&actions, files[i], i);
#if defined(__GLIBC__) && __GLIBC_PREREQ(2, 34)
	/* A library in another thread may have opened a socket, and not yet set FD_CLOEXEC. */
	if (problem == 0)
		problem = posix_spawn_file_actions_addclosefrom_np(&actions, STDERR_FILENO + 1);
#endif
	if (problem == 0)
		problem = posix_spawn(pid, "/bin/sh", &actions, &attributes, arguments, environment);
	posix_spawnattr_destroy(&attributes);
	posix_spawn_file_actions_destroy(&actions);
	return problem;
}

/* ---------------------------------------------------------------- waiting */

/* Read the available bytes from a readable pipe. */
static void
read_stream(stream *from)
{
	char buffer[PIPE_SIZE];
	ssize_t got = read(from->pipe[0], buffer, sizeof(buffer));

	if (got == 0 || (got < 0 && errno != EINTR))
		close_file(&from->pipe[0]);
	for (ssize_t i = 0; i < got; i++)
	{
		/* A long reason must not use up the room for the outcomes of other rows. */
		from->line_length++;
		if (buffer[i] == '\n')
			from->line_length = 0;
		if (!from->keeps_end && from->line_length >= MAX_LINE)
			continue;
		if (from->length == from->limit)
		{
			from->is_cut = true;
			if (!from->keeps_end)
				break;
			from->length /= 2;
			memmove(from->text, from->text + from->limit - from->length, from->length);
		}
		/* A zero byte would hide the rest of the text. */
		from->text[from->length++] = buffer[i] != '\0' ? buffer[i] : '?';
	}
	assert(from->length <= from->limit);
	from->text[from->length] = '\0';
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

/* Wait for the program, and kill it if the call is cancelled.  Return its status from waitpid. */
static int
await(pid_t pid, stream *output, stream *errors, const rs_call *call)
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
			(void) kill(-pid, SIGTERM);
			cancelled_at = rs_monotonic();
		}
		else if (cancelled_at != 0 && rs_monotonic() - cancelled_at > TERM_TIME)
			is_killed = kill(-pid, SIGKILL) == 0;
		/* A program that has closed both pipes is usually about to end. */
		if (output->pipe[0] < 0 && errors->pipe[0] < 0)
			timeout_ms = 2;
		read_streams(output, errors, timeout_ms);
	}
	/* Read only once more, because processes that it has left running may write forever. */
	read_streams(output, errors, 0);
	if (ended != pid)
		return STATUS_UNKNOWN;
	return status;
}

/* -------------------------------------------------------------- its answer */

static char *
last_line(char *text)
{
	size_t length = strlen(text);

	while (length > 0 && strchr(" \r\n\t", text[length - 1]) != NULL)
		text[--length] = '\0';
	while (length > 0 && text[length - 1] != '\n')
		length--;
	return text + length;
}

/* Convert the exit status to an answer.  If the program failed, set the error and return false. */
static bool
read_answer(int status, char *output, char *errors, rs_answer *answer, rs_error *error)
{
	static const rs_outcome outcomes[] = {[EXIT_SUCCESS] = RS_OUTCOME_ACK,
										  [EXIT_RETRY] = RS_OUTCOME_RETRY,
										  [EXIT_RETRY_AFTER] = RS_OUTCOME_RETRY_AFTER,
										  [EXIT_DISCARD] = RS_OUTCOME_DISCARD,
										  [EXIT_DEAD_LETTER] = RS_OUTCOME_DEAD_LETTER,
										  [EXIT_SNOOZE] = RS_OUTCOME_SNOOZE};
	int code = WEXITSTATUS(status);
	const char *why = last_line(errors);
	const char *colon = why[0] != '\0' ? ": " : "";

	if (status == STATUS_UNKNOWN)
		return rs_error_set(error, RUSTSTREAM_SYSTEM, "",
							"Wait for children by their pids, because waitpid(-1, ..) also "
							"collects the library's child processes.",
							"other code in this process has collected the program's exit status");
	if (!WIFEXITED(status))
		return rs_error_set(error, RUSTSTREAM_DATABASE, "", NULL,
							"%s%sthe program was ended by signal %d", why, colon, WTERMSIG(status));
	if (code != EXIT_SUCCESS && code != EXIT_SNOOZE &&
		(code < EXIT_RETRY || code > EXIT_DEAD_LETTER))
	{
		answer->undecodable = code == EXIT_UNDECODABLE;
		return rs_error_set(error, RUSTSTREAM_DATABASE, "", NULL,
							"%s%sthe program ended with status %d", why, colon, code);
	}
	answer->outcome = outcomes[code];
	if (code == EXIT_SUCCESS)
		return true;
	output += strspn(output, " \t\r\n");
	output = rs_next_line(&output);
	if (output == NULL)
		return true;
	if (rs_outcome_delays(answer->outcome))
		output = rs_program_delay(output, answer);
	(void) snprintf(answer->reason, sizeof(answer->reason), "%s", output);
	return true;
}

/* Run a program.  Return false, and set the error, if it has failed for all tasks. */
bool
rs_program_run(const rs_call *call, rs_error *error)
{
	rs_arena arena = {0};
	const char *command = make_command(&arena, call->program);
	char **environment = make_environment(&arena, call);
	rs_answer answer = {0};
	size_t limit = (size_t) (call->count + 1) * MAX_LINE;
	char last_errors[2048] = "";
	stream output = {.pipe = {-1, -1}, .text = calloc(1, limit + 1), .limit = limit};
	stream errors = {
		.pipe = {-1, -1}, .text = last_errors, .limit = sizeof(last_errors) - 1, .keeps_end = true};
	int input = make_input(call);
	bool done;
	int problem = ENOMEM;
	pid_t pid = 0;
	int64_t started_at = rs_monotonic();

	if (input < 0 || pipe2(output.pipe, O_CLOEXEC) != 0 || pipe2(errors.pipe, O_CLOEXEC) != 0)
		problem = errno;
	else if (environment != NULL && output.text != NULL)
		problem = spawn(command, environment, (int[]){input, output.pipe[1], errors.pipe[1]}, &pid);
	rs_arena_free(&arena);
	close_file(&input);
	close_file(&output.pipe[1]);
	close_file(&errors.pipe[1]);

	if (problem != 0)
		done = rs_error_set(error, RUSTSTREAM_SYSTEM, "", NULL,
							"the program could not be started: %s", strerror(problem));
	else
	{
		int status = await(pid, &output, &errors, call);

		done = read_answer(status, output.text, errors.text, &answer, error);
		answer.duration = rs_monotonic() - started_at;
		rs_make_utf8(errors.text);
		if (errors.text[0] != '\0')
			answer.detail = rs_copy(call->arena, errors.text);
	}
	close_file(&output.pipe[0]);
	close_file(&errors.pipe[0]);
	for (int i = 0; i < call->count; i++)
		*call->answers[i] = answer;

	/* The output of a batch may contain an outcome for each row. */
	if (done && call->is_batch && answer.outcome == RS_OUTCOME_ACK)
	{
		if (output.is_cut)
			done = rs_error_set(
				error, RUSTSTREAM_DATABASE, "", "Print one outcome for each row, or nothing.",
				"the program printed more than the outcomes of %d rows", call->count);
		else
			done = rs_read_outcomes(call, output.text, error);
		for (int i = 0; !done && i < call->count; i++)
			*call->answers[i] = answer;
	}
	free(output.text);
	return done;
}

/* --------------------------------------------------------------- checking */

/* Return true if the shell knows a command. */
static bool
command_exists(const char *name)
{
	char text[2 * PATH_MAX];
	FILE *shell;

	(void) snprintf(text, sizeof(text), "command -v %s >/dev/null 2>&1", name);
	shell = popen(text, "re");
	return shell == NULL || pclose(shell) == 0;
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
	if (!read_first_word(program, path) || is_file(path))
		return true;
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
