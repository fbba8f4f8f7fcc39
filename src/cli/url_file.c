/*-------------------------------------------------------------------------
 *
 * url_file.c
 *	  Read the URL in @FILE, and read its credentials again for each new connection.
 *
 * Only the user and the password may change.  Otherwise the connections of one process could lead
 * to different databases, and a worker could settle a task in a database that it did not come from.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/driver/driver.h"

#include <errno.h>
#include <sys/stat.h>

/* Guards the two URLs. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static char accepted[URL_SIZE]; /* empty while the first URL applies */
static char refused[URL_SIZE];  /* the last one that was reported */

/* Read up to the first line that is not blank.  A pipe may stay open after that line. */
static bool
read_first_line(FILE *file, char *url, rs_error *error)
{
	size_t length = 0;
	int byte;

	do
	{
		const char *line = url;

		byte = getc(file);
		if (ferror(file))
			return rs_error_set(error, RUSTSTREAM_SYSTEM, "", NULL, "%s", strerror(errno));
		if (length == URL_SIZE)
			return rs_error_set(error, RUSTSTREAM_MISUSE, "", NULL, "it is too long");
		if (byte != EOF && byte != '\r' && byte != '\n')
		{
			url[length++] = (char) byte;
			continue;
		}
		if (!rs_trim(&line, &length, "it", error))
			return false;
		memmove(url, line, length);
		url[length] = '\0';
		if (length > 0)
			return true;
	} while (byte != EOF);
	return rs_error_set(error, RUSTSTREAM_MISUSE, "", NULL, "it is empty");
}

static bool
read_file(const char *path, char *url, rs_error *error)
{
	FILE *file = fopen(path, "re");
	bool is_read;

	if (file == NULL)
		return rs_error_set(error, RUSTSTREAM_SYSTEM, "", NULL, "%s", strerror(errno));
	is_read = read_first_line(file, url, error);
	(void) fclose(file);
	return is_read;
}

void
read_url_file(const request *asked, const char *path, char *url)
{
	rs_error error;

	if (!read_file(path, url, &error))
		complain(asked, "cannot read a URL from \"%s\": %s", path, rs_format_error(&error).text);
}

/* Read the URL again.  Return false if the file has none, for example while it is being replaced.
 */
static bool
read_url(const char *path, char *url)
{
	struct stat status;
	rs_error ignored;

	/* A pipe has given its line already, and opening it could block. */
	return stat(path, &status) == 0 && S_ISREG(status.st_mode) && read_file(path, url, &ignored);
}

/* Return true if a URL is valid, and differs from the first one only in its credentials. */
static bool
has_same_target(const request *asked, const char *url)
{
	rs_arena arena = {0};
	rs_error ignored;
	rs_url old;
	rs_url new;
	bool is_same;

#ifdef RS_WITH_POSTGRES
	if (is_postgres(asked))
		return has_same_postgres_target(asked->url, url);
#endif
	is_same = rs_url_parse(asked->url, &arena, &old, &ignored) &&
			  rs_url_parse(url, &arena, &new, &ignored) &&
			  old.dialect == new.dialect &&rs_same_text(old.host, new.host) &&
			  old.port == new.port &&rs_same_text(old.database, new.database) &&
			  old.parameter_count == new.parameter_count;
	for (int i = 0; is_same && i < old.parameter_count; i++)
	{
		const char *name = old.parameter_names[i];

		is_same =
			rs_same_text(rs_url_parameter(&old, name, NULL), rs_url_parameter(&new, name, NULL));
	}
	rs_arena_free(&arena);
	return is_same;
}

void
current_url(const request *asked, char *url)
{
	pthread_mutex_lock(&mutex);
	if (asked->url_file != NULL && read_url(asked->url_file, url))
	{
		if (strcmp(url, asked->url) == 0 || has_same_target(asked, url))
		{
			strcpy(accepted, url);
			refused[0] = '\0';
		}
		else if (strcmp(url, refused) != 0)
		{
			strcpy(refused, url);
			show_notice(NULL, "ignoring the new URL in the file, because it is invalid or changes "
							  "more than the credentials: correct it, or restart to use it");
		}
	}
	strcpy(url, accepted[0] != '\0' ? accepted : asked->url);
	pthread_mutex_unlock(&mutex);
}

static const char *
copy_current_url(const void *asked, rs_arena *arena)
{
	char url[URL_SIZE];

	current_url(asked, url);
	return rs_copy(arena, url);
}

ruststream_code
open_with_current_url(const request *asked, bool is_brief, ruststream **db)
{
	char url[URL_SIZE];
	ruststream_code code;

	current_url(asked, url);
	code = rs_open(url, is_brief, db);
	if (*db != NULL && asked->url_file != NULL)
	{
		(*db)->url.reread = copy_current_url;
		(*db)->url.reread_arg = asked;
	}
	return code;
}
