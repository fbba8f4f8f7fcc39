/*-------------------------------------------------------------------------
 *
 * histogram.c
 *	  Count the durations of the last minutes, and compute their percentiles.
 *
 * Each doubling of the duration has four buckets.  So the middle of a bucket differs from each of
 * its durations by at most an eighth, or by half a unit.  The last bucket begins at 16.7 hours.
 *
 * A histogram has the counts of the current period and of the one before it.  Each cell names the
 * period of its count, so no process has to clear old counts, and a count takes one atomic write.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/histogram.h"

#include "port/pg_bitutils.h"

#define PERIOD (3 * USECS_PER_MINUTE)
#define UNIT 8 /* microseconds */

/* The three highest bits of a duration, and the number of bits below them, choose its bucket. */
static int
bucket_of(int64 duration)
{
	uint64 units = (uint64) duration / UNIT;
	int shift = pg_leftmost_one_pos64(units | 4) - 2;

	return Min(4 * shift + (int) (units >> shift), RS_HISTOGRAM_BUCKETS - 1);
}

static int64
middle_of(int bucket)
{
	int shift = Max(bucket / 4 - 1, 0);

	return (int64) ((bucket - 4 * shift) * UNIT + UNIT / 2) << shift;
}

void
rs_histogram_init(RsHistogram *histogram)
{
	for (int i = 0; i < RS_HISTOGRAM_PERIODS; i++)
	{
		for (int j = 0; j < RS_HISTOGRAM_BUCKETS; j++)
			pg_atomic_init_u64(&histogram->cell[i][j], 0);
	}
}

void
rs_histogram_clear(RsHistogram *histogram)
{
	for (int i = 0; i < RS_HISTOGRAM_PERIODS; i++)
	{
		for (int j = 0; j < RS_HISTOGRAM_BUCKETS; j++)
			pg_atomic_write_u64(&histogram->cell[i][j], 0);
	}
}

void
rs_histogram_add(RsHistogram *histogram, TimestampTz since, TimestampTz now)
{
	uint32 period = (uint32) (now / PERIOD);
	/* The server's clock may have been set back. */
	int bucket = since < now ? bucket_of(now - since) : 0;

	rs_count_in_period(&histogram->cell[period % RS_HISTOGRAM_PERIODS][bucket], period);
}

bool
rs_histogram_read(RsHistogram *histogram, TimestampTz now, int64 percentiles[RS_PERCENTILES])
{
	static const uint64 percent[RS_PERCENTILES] = {50, 95, 99};
	uint32 period = (uint32) (now / PERIOD);
	uint64 up_to[RS_HISTOGRAM_BUCKETS]; /* the sum of a bucket and all buckets before it */
	uint64 total = 0;
	int bucket = 0;

	for (int j = 0; j < RS_HISTOGRAM_BUCKETS; j++)
	{
		for (int i = 0; i < RS_HISTOGRAM_PERIODS; i++)
		{
			uint64 cell = pg_atomic_read_u64(&histogram->cell[i][j]);

			if (period - (uint32) (cell >> 32) < RS_HISTOGRAM_PERIODS)
				total += cell & PG_UINT32_MAX;
		}
		up_to[j] = total;
	}
	for (int i = 0; i < RS_PERCENTILES; i++)
	{
		while (up_to[bucket] * 100 < total * percent[i])
			bucket++;
		percentiles[i] = middle_of(bucket);
	}
	return total > 0;
}
