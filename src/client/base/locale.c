/*-------------------------------------------------------------------------
 *
 * locale.c
 *	  Keeps the application's locale from changing the decimal point of our numbers.
 *
 *-------------------------------------------------------------------------
 */
#include <pthread.h>

#include "client/base/base.h"

/* Zero if it could not be created.  uselocale() then changes nothing. */
static locale_t c_locale;

static void
create_c_locale(void)
{
	c_locale = newlocale(LC_ALL_MASK, "C", (locale_t) 0);
}

locale_t
rs_use_c_locale(void)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;

	(void) pthread_once(&once, create_c_locale);
	return uselocale(c_locale);
}
