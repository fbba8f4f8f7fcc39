/*-------------------------------------------------------------------------
 *
 * score.c
 *	  Keep the scores of core/health.c, also across a restart.
 *
 * A score is part of its subscription's counters.  Retries do not add to it, so after a restart, an
 * outage would stay hidden until new tasks arrive.  A table cannot keep the score, because
 * deliveries are counted after their commit.
 *
 * So an empty file exists while a score is RS_FAILING_SCORE or more.  Its name identifies the
 * counters, and its modification time says when the score got there.  It needs no fsync, because it
 * only matters once it is a minute old.  After a resume during an outage, the score is lower but
 * each failure counts.  The file then has one byte.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "access/xlog.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "storage/fd.h"

#include "backend/shmem/shared.h"

#define DIRECTORY PGSTAT_STAT_PERMANENT_DIRECTORY

/* The numbers are the database, the subscription and the role of RsCounters. */
#define FILE_NAME "ruststream.failing.%u.%d.%u"

/* What a file says about a score. */
typedef enum Summary
{
	SUMMARY_NONE,
	SUMMARY_HIGH,
	SUMMARY_COUNTS_ALL
} Summary;

static Summary
summarize(rs_health health)
{
	if (health.score >= RS_FAILING_SCORE)
		return SUMMARY_HIGH;
	return health.counts_all ? SUMMARY_COUNTS_ALL : SUMMARY_NONE;
}

rs_health
rs_score_read(RsCounters *counters)
{
	rs_health health;

	SpinLockAcquire(&counters->health_mutex);
	health = counters->health;
	SpinLockRelease(&counters->health_mutex);
	return health;
}

/* Create or remove a file.  A commit callback can get here, so only log an error. */
static void
set_file(const char *path, Summary summary)
{
	bool is_done;

	if (summary != SUMMARY_NONE)
	{
		int file = BasicOpenFile(path, O_WRONLY | O_CREAT | O_TRUNC);

		is_done = file >= 0 && (summary == SUMMARY_HIGH || ftruncate(file, 1) == 0);
		if (file >= 0 && close(file) != 0)
			is_done = false;
	}
	else
		is_done = unlink(path) == 0 || errno == ENOENT;
	if (!is_done)
		ereport(LOG_SERVER_ONLY, errcode_for_file_access(),
				errmsg("could not create or remove file \"%s\": %m", path));
}

/* Make the file agree with the score.  Repeat that if another process has changed the score. */
static void
save(RsCounters *counters)
{
	char path[MAXPGPATH];
	Summary saved;

	snprintf(path, sizeof(path), DIRECTORY "/" FILE_NAME, counters->database,
			 counters->subscription, counters->role);
	do
	{
		saved = summarize(rs_score_read(counters));
		set_file(path, saved);
	} while (saved != summarize(rs_score_read(counters)));
}

void
rs_score_add(RsCounters *counters, rs_health_event event, bool is_schedule)
{
	TimestampTz now = GetCurrentTimestamp();
	rs_health before;
	rs_health after;

	SpinLockAcquire(&counters->health_mutex);
	before = counters->health;
	after = counters->health = rs_health_after(before, event, is_schedule, now);
	SpinLockRelease(&counters->health_mutex);
	if (summarize(before) != summarize(after))
		save(counters);
}

void
rs_score_clear(RsCounters *counters, bool is_resume)
{
	TimestampTz now = GetCurrentTimestamp();
	rs_health before;

	SpinLockAcquire(&counters->health_mutex);
	before = counters->health;
	counters->health =
		is_resume ? rs_health_after_resume(before, now) : (rs_health){.progress_at = now};
	SpinLockRelease(&counters->health_mutex);
	if (summarize(before) != SUMMARY_NONE)
		save(counters);
}

void
rs_scores_load(RsCounters *all_counters)
{
	/* The files of a backup are outdated, because the WAL does not remove them. */
	bool is_outdated =
		access(BACKUP_LABEL_FILE, F_OK) == 0 || access(STANDBY_SIGNAL_FILE, F_OK) == 0;
	DIR *directory = AllocateDir(DIRECTORY);
	struct dirent *entry;
	int count = 0;

	while ((entry = ReadDirExtended(directory, DIRECTORY, LOG)) != NULL)
	{
		char path[MAXPGPATH];
		struct stat file;
		Oid database;
		int32 subscription;
		Oid role;
		RsCounters *counters;

		if (sscanf(entry->d_name, FILE_NAME, &database, &subscription, &role) != 3)
			continue;
		snprintf(path, sizeof(path), DIRECTORY "/%s", entry->d_name);
		if (is_outdated || count == RS_MAX_COUNTERS || stat(path, &file) != 0)
		{
			set_file(path, SUMMARY_NONE);
			continue;
		}
		counters = &all_counters[count++];
		counters->database = database;
		counters->subscription = subscription;
		counters->role = role;
		counters->reset_at = GetCurrentTimestamp();
		counters->health = (rs_health){.score = file.st_size == 0 ? RS_FAILING_SCORE : 0,
									   .reached_at = time_t_to_timestamptz(file.st_mtime),
									   .failed_at = time_t_to_timestamptz(file.st_mtime),
									   .progress_at = counters->reset_at,
									   .counts_all = file.st_size > 0};
	}
	FreeDir(directory);
}
