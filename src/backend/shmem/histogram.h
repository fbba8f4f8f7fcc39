/*-------------------------------------------------------------------------
 *
 * histogram.h
 *	  A histogram of the durations of the last minutes.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HISTOGRAM_H
#define RUSTSTREAM_HISTOGRAM_H

#include "datatype/timestamp.h"
#include "port/atomics.h"

#define RS_HISTOGRAM_PERIODS 2
#define RS_HISTOGRAM_BUCKETS 128

/*
 * No lock guards a histogram.  Each cell has a period's number in its upper 32 bits, and the count
 * for that period in its lower 32 bits.
 */
typedef struct RsHistogram
{
	pg_atomic_uint64 cell[RS_HISTOGRAM_PERIODS][RS_HISTOGRAM_BUCKETS];
} RsHistogram;

/* Add one to such a cell.  If the cell has the count of another period, begin again at 1. */
static inline void
rs_count_in_period(pg_atomic_uint64 *cell, uint32 period)
{
	uint64 seen = pg_atomic_read_u64(cell);
	uint64 next;

	do
		next = (seen >> 32) == period ? seen + 1 : ((uint64) period << 32) + 1;
	while (!pg_atomic_compare_exchange_u64(cell, &seen, next));
}

extern void rs_histogram_init(RsHistogram *histogram);
extern void rs_histogram_clear(RsHistogram *histogram);

/* Count the duration between two times.  Both must be finite. */
extern void rs_histogram_add(RsHistogram *histogram, TimestampTz since, TimestampTz now);

/*
 * Compute the 50th, 95th and 99th percentile, in microseconds.  Return false if nothing was counted
 * in the last minutes.
 */
#define RS_PERCENTILES 3
extern bool rs_histogram_read(RsHistogram *histogram, TimestampTz now,
							  int64 percentiles[RS_PERCENTILES]);

#endif /* RUSTSTREAM_HISTOGRAM_H */
