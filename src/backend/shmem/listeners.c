/*-------------------------------------------------------------------------
 *
 * listeners.c
 *	  Wake the sessions in ruststream.wait and ruststream.work that serve a queue.
 *
 * A session can sleep on only one condition variable, but it may serve many queues.  So each queue
 * maps to a channel, which has one bit per backend.  A session sets its bit before it looks for
 * rows.  After its commit, a publisher clears the channel's bits, and sets the latches of those
 * backends.  So either the session sees the rows, or it finds that its bit was cleared.
 *
 * None of this takes a lock, and an error or an exit needs no cleanup.  A bit that remains, like
 * two queues that share a channel, only causes a needless wake-up.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/shmem/shared.h"

#include "common/hashfn.h"
#include "miscadmin.h"
#include "port/pg_bitutils.h"
#include "storage/proc.h"

/* The channels in which this session has set its bit since rs_listen_reset. */
static int my_channels[RS_CHANNELS];
static int my_channel_count = 0;

static int
channel_of(Oid queue)
{
	return (int) ((murmurhash32(MyDatabaseId) + queue) % RS_CHANNELS);
}

static int
my_number(void)
{
	int number = (int) (MyProc - ProcGlobal->allProcs);

	Assert(number >= 0 && number < MaxBackends);
	return number;
}

static pg_atomic_uint32 *
my_word(int channel)
{
	return &rs_shared->listeners[channel * RS_WORDS_PER_CHANNEL + my_number() / RS_WORD_BITS];
}

static uint32
my_bit(void)
{
	return (uint32) 1 << (my_number() % RS_WORD_BITS);
}

void
rs_listen_reset(void)
{
	while (my_channel_count > 0)
		(void) pg_atomic_fetch_and_u32(my_word(my_channels[--my_channel_count]), ~my_bit());
}

void
rs_listen(Oid queue)
{
	int channel = channel_of(queue);

	if (rs_shared == NULL)
		return;
	/* Setting the bit again would hide a publisher that has cleared it meanwhile. */
	for (int i = 0; i < my_channel_count; i++)
	{
		if (my_channels[i] == channel)
			return;
	}
	my_channels[my_channel_count++] = channel;
	(void) pg_atomic_fetch_or_u32(my_word(channel), my_bit());
}

/* The latch cannot tell this, because any other wait of the session resets it. */
static bool
was_woken(void)
{
	for (int i = 0; i < my_channel_count; i++)
	{
		if ((pg_atomic_read_u32(my_word(my_channels[i])) & my_bit()) == 0)
			return true;
	}
	return false;
}

void
rs_wait_for_publisher(TimestampTz until)
{
	CHECK_FOR_INTERRUPTS();
	while (!was_woken())
	{
		(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH,
						 TimestampDifferenceMilliseconds(rs_steady_now(), until) + 1,
						 rs_wait_event_idle());
		ResetLatch(MyLatch);
		CHECK_FOR_INTERRUPTS();
		if (rs_steady_now() >= until)
			break;
	}
}

static void
wake_channel(int channel)
{
	for (int i = 0; i < RS_WORDS_PER_CHANNEL; i++)
	{
		pg_atomic_uint32 *word = &rs_shared->listeners[channel * RS_WORDS_PER_CHANNEL + i];

		/* Without listeners, publishers only read, so they do not compete for the cache line. */
		if (pg_atomic_read_u32(word) == 0)
			continue;
		for (uint32 bits = pg_atomic_exchange_u32(word, 0); bits != 0; bits &= bits - 1)
			SetLatch(
				&ProcGlobal->allProcs[i * RS_WORD_BITS + pg_rightmost_one_pos32(bits)].procLatch);
	}
}

void
rs_wake_listeners(Oid queue)
{
	pg_memory_barrier(); /* between the commit and our read of the bits */
	wake_channel(channel_of(queue));
}

void
rs_wake_all_listeners(void)
{
	pg_memory_barrier();
	for (int channel = 0; channel < RS_CHANNELS; channel++)
		wake_channel(channel);
}
