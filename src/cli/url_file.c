/*-------------------------------------------------------------------------
 *
 * url_file.c
 *	  Read the credentials in @FILE again for each new connection.
 *
 * Only the user and the password may change.  Otherwise the connections of one process could lead
 * to different databases, and a worker could settle a task in a database that it did not come from.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/driver/driver.h"

#include <sys/stat.h>

/* Guards the two URLs. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static char accepted[URL_SIZE]; /* empty while the first URL applies */
static char refused[URL_SIZE];  /* the last one that was reported */

/* Read the first line of a regular file.  Return false if there is none, or if it is blank. */
static bool
read_url(const char *path, char *url)
{
	struct stat status;
	FILE *file;
	bool is_read;

	/* A pipe has given its line already, and opening it could block. */
	if (stat(path, &status) != 0 || !S_ISREG(status.st_mode))
		return false;
	file = fopen(path, "re");
	if (file == NULL)
		return false;
	is_read = fgets(url, URL_SIZE, file) != NULL;
	(void) fclose(file);
	if (!is_read)
		return false;
	url[strcspn(url, "\r\n")] = '\0';
	return url[0] != '\0';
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
