/*-------------------------------------------------------------------------
 *
 * top.c
 *	  ruststream top: what each subscription is doing, in a terminal.
 *
 * The display refreshes every two seconds, until the user presses q or a signal arrives.  If the
 * output is not a terminal, the command prints the overview once.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <termios.h>
#include <unistd.h>

#define REFRESH_MS 2000
#define FIGURE_WIDTH 8
#define BAR_WIDTH 20

static struct termios terminal; /* its settings before the start */

/* Restore the terminal.  A signal handler calls this, too. */
static void
restore_terminal(void)
{
	static const char main_screen[] = "\033[?1049l";

	(void) !write(STDOUT_FILENO, main_screen, sizeof(main_screen) - 1);
	(void) tcsetattr(STDIN_FILENO, TCSANOW, &terminal);
}

/* Exit from the signal handler, because the program may be waiting for a silent database. */
static void
stop(int signal_number)
{
	(void) signal_number;
	restore_terminal();
	_exit(EXIT_DONE);
}

/* Print at most width characters of a text, and return the unused width. */
static int
print_cell(const char *text, int width)
{
	char shown[1024];

	for (const char *at = printable(text, shown, sizeof(shown)); *at != '\0'; at++)
	{
		/* The first byte of a character. */
		if ((*at & 0xC0) != 0x80 && --width < 0)
			return 0;
		putchar(*at);
	}
	return width;
}

static void
print_figure(const json_t *value, bool may_be_more)
{
	char text[32] = "-";

	if (json_is_real(value))
		(void) snprintf(text, sizeof(text), "%.1f", json_real_value(value));
	else if (json_is_integer(value))
		(void) snprintf(text, sizeof(text), "%lld%s", (long long) json_integer_value(value),
						may_be_more && json_integer_value(value) > 0 ? "+" : "");
	printf(" %*s", FIGURE_WIDTH - 1, text);
}

/* Return the width of the first column.  In an 80-column terminal, the state still gets ten. */
static int
name_width(int width)
{
	return width >= 48 ? width / 4 : 12;
}

static void
print_row(const json_t *row, int width)
{
	/* Counting also has a time limit, so it can stop at any number. */
	bool is_capped = json_is_true(json_object_get(row, "capped"));
	const char *explanation = text_of(row, "explanation");
	char state[1024];

	printf("%*s", print_cell(text_of(row, "subscription"), name_width(width)), "");
	print_figure(json_object_get(row, "rate"), false);
	print_figure(json_object_get(row, "running"), false);
	print_figure(json_object_get(row, "ready"), is_capped);
	print_figure(json_object_get(row, "waiting"), is_capped);
	print_figure(json_object_get(row, "dead"), is_capped);
	print_figure(json_object_get(row, "failed"), false);
	printf("  ");
	(void) snprintf(state, sizeof(state), "%s%s%s", text_of(row, "state"),
					explanation != NULL ? ": " : "", explanation != NULL ? explanation : "");
	(void) print_cell(state, width - name_width(width) - 6 * FIGURE_WIDTH - 2);
	putchar('\n');
}

/* Print a line with the bar of a backfill or refresh. */
static void
print_progress(const json_t *row, int width)
{
	double done = json_number_value(json_object_get(row, "progress"));
	const json_t *left = json_object_get(row, "time_left");
	long long seconds = (long long) json_number_value(left);
	char bar[BAR_WIDTH + 1] = "";
	char time[64] = "";
	char line[128];

	for (int i = 0; i < BAR_WIDTH; i++)
		bar[i] = i + 1 <= done * BAR_WIDTH ? '#' : '.';
	if (json_is_number(left))
		(void) snprintf(time, sizeof(time), ", %lld:%02lld:%02lld left", seconds / 3600,
						seconds / 60 % 60, seconds % 60);
	(void) snprintf(line, sizeof(line), "  [%s] %d %%%s", bar, (int) (done * 100), time);
	(void) print_cell(line, width);
	putchar('\n');
}

/* Print an overview or its error, within the given number of lines and columns. */
static void
print_overview(const json_t *overview, int lines, int width)
{
	const char *error = text_of(overview, "error");
	const json_t *rows = json_object_get(overview, "subscriptions");
	size_t i;
	json_t *row;

	if (error != NULL)
	{
		(void) print_cell(error, width);
		return;
	}
	printf("%-*s%8s%8s%8s%8s%8s%8s  %s\n", name_width(width), "subscription", "per s", "running",
		   "ready", "waiting", "dead", "failed", "state");
	json_array_foreach(rows, i, row)
	{
		bool has_bar = json_is_number(json_object_get(row, "progress"));

		lines -= has_bar;
		if ((int) i + 2 >= lines)
		{
			printf(".. and %d more", (int) (json_array_size(rows) - i));
			return;
		}
		print_row(row, width);
		if (has_bar)
			print_progress(row, width);
	}
}

/* Wait for the next refresh.  Return false if the user wants to leave. */
static bool
wait_for_key(void)
{
	struct pollfd input = {.fd = STDIN_FILENO, .events = POLLIN};
	char key = '\0';

	if (poll(&input, 1, REFRESH_MS) <= 0)
		return true;
	return read(STDIN_FILENO, &key, 1) == 1 && key != 'q';
}

/* Show the overview on the alternate screen, and restore the terminal afterwards. */
static void
refresh_until_stopped(source *from, history *all)
{
	const struct sigaction action = {.sa_handler = stop};
	struct winsize size;
	struct termios raw;

	(void) tcgetattr(STDIN_FILENO, &terminal);
	(void) sigaction(SIGTERM, &action, NULL);
	(void) sigaction(SIGINT, &action, NULL);
	raw = terminal;
	raw.c_lflag &= ~(tcflag_t) (ICANON | ECHO);
	(void) tcsetattr(STDIN_FILENO, TCSANOW, &raw);
	printf("\033[?1049h");
	do
	{
		json_t *overview = source_overview(from, all);

		if (ioctl(STDOUT_FILENO, TIOCGWINSZ, &size) != 0 || size.ws_col == 0)
			size = (struct winsize){.ws_row = 24, .ws_col = 80};
		printf("\033[H\033[J");
		print_overview(overview, size.ws_row, size.ws_col);
		(void) fflush(stdout);
		json_decref(overview);
	} while (wait_for_key());
	restore_terminal();
}

int
run_top(const request *asked, ruststream *db)
{
	source *from = source_open(asked);
	history *all = history_create();

	(void) db;
	if (from != NULL && !asked->json && isatty(STDOUT_FILENO) && isatty(STDIN_FILENO))
		refresh_until_stopped(from, all);
	else if (from != NULL)
	{
		json_t *overview = source_overview(from, NULL);

		if (!asked->json)
			print_overview(overview, INT_MAX, 160);
		else if (json_dumpf(overview, stdout, JSON_COMPACT) == 0)
			putchar('\n');
		json_decref(overview);
	}
	history_free(all);
	if (from == NULL)
		return EXIT_NO_DATABASE;
	from->close(from);
	return EXIT_DONE;
}
