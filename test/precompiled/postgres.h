/*
 * The server's headers that most files of the extension need.  Parsing them takes half the time of
 * a build without optimization, so script/test precompiles this file, and puts its directory first
 * into the include path.
 *
 * Such a build does not notice a missing #include.  The release build and test/matrix do.
 */
#include_next "postgres.h"

#include "access/tableam.h"
#include "executor/spi.h"
#include "funcapi.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
