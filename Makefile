# make && make install && make installcheck builds, installs and tests the extension for the
# PostgreSQL version (15 to 19) whose pg_config is in PG_CONFIG.
#
# RUSTSTREAM_CFLAGS contains additional compiler flags, for example -Werror, or
# -DRUSTSTREAM_FAILPOINTS for a build with the failure points that tests use.
EXTENSION = ruststream
MODULE_big = ruststream
PGFILEDESC = "ruststream - makes any table a transactional task queue, and keeps derived data fresh"

# Only the control file contains the version.
EXTVERSION := $(shell sed -n "s/^default_version *= *'\(.*\)'.*/\1/p" ruststream.control)

# The SQL scripts are concatenations of files in src/sql.  A file can use the objects of earlier files.
sql_files = $(patsubst %,src/sql/$(1)/%.sql,$(2))
SQL_TABLES = $(call sql_files,shared,schema tables)
SQL_BEFORE = $(call sql_files,shared,version outcomes remedy queue headers clip citus)
SQL_AFTER = $(call sql_files,shared,publish schedule call)
SQL_CHANGE = $(call sql_files,extension,change_log source_key source_view source_trigger source_pending source_fingerprint \
	source_follow source_reconcile source_define change_name source change_status change_collapse change_wait change_dump)
SQL_DERIVE = $(call sql_files,extension,derive_check derive partial source_event)
SQL_VIEWS = $(call sql_files,shared,ask_nodes views dump)
SQL_EXTENSION = $(SQL_BEFORE) $(call sql_files,extension,change_tables catalog nodes citus_dead_letter citus_replace queue subscription change schedule publish \
	handler deliver claim operate redrive status call_nodes why) $(SQL_AFTER) $(SQL_CHANGE) $(SQL_DERIVE) $(SQL_VIEWS) \
	src/sql/extension/stat_view.sql src/sql/shared/comments.sql $(call sql_files,extension,matview restore) \
	src/sql/shared/guard.sql $(call sql_files,extension,privileges end)
SQL_PLAIN = $(SQL_BEFORE) $(call sql_files,plain,owner catalog queue subscription templates generate \
	keys rate fair overlap cursor settle \
	deliver work claim publish operate redrive schedule status why unsupported) $(SQL_AFTER) $(SQL_VIEWS) \
	src/sql/shared/guard.sql src/sql/plain/obsolete.sql src/sql/shared/comments.sql src/sql/plain/end.sql

EXTENSION_SCRIPT = ruststream--$(EXTVERSION).sql
FROM_PLAIN_SCRIPT = ruststream--plain--$(EXTVERSION).sql
PLAIN_SCRIPT = ruststream.sql
DATA_built = $(EXTENSION_SCRIPT) $(FROM_PLAIN_SCRIPT)
EXTRA_CLEAN = $(PLAIN_SCRIPT) test/precompiled/postgres.h.gch
# The scripts that are installed as they are, such as the upgrades ruststream--OLD--NEW.sql.
DATA = $(sort $(wildcard src/sql/extension/ruststream--*.sql))

CORE_SOURCES = $(sort $(wildcard src/core/*.c))
BACKEND_SOURCES = $(sort $(wildcard src/backend/*.c src/backend/*/*.c src/backend/*/*/*.c))
CLIENT_SOURCES = $(sort $(wildcard src/client/*/*.c src/client/driver/*/*.c src/cli/*.c src/cli/*/*.c))
RS_HEADERS = $(sort $(wildcard src/core/*.h src/backend/*.h src/backend/*/*.h src/backend/*/*/*.h))
OBJS = $(patsubst %.c,%.o,$(CORE_SOURCES) $(BACKEND_SOURCES))

PG_CPPFLAGS = -I$(srcdir)/src -DRUSTSTREAM_VERSION='"$(EXTVERSION)"'
PG_CFLAGS = -std=gnu11 $(RUSTSTREAM_WARNINGS) $(RUSTSTREAM_CFLAGS)
RUSTSTREAM_WARNINGS = -Wall -Wextra -Wno-unused-parameter -Wno-missing-field-initializers

REGRESS = $(patsubst sql/%.sql,%,$(sort $(wildcard sql/*.sql)))
ISOLATION = $(patsubst test/isolation/specs/%.spec,%,$(sort $(wildcard test/isolation/specs/*.spec)))
ISOLATION_OPTS = --inputdir=test/isolation --load-extension=ruststream
ENCODING = UTF8
NO_LOCALE = yes

# The tests log in as roles that they create, which a server with peer
# authentication refuses.  So installcheck starts a server of its own, with the
# settings in test/installcheck.conf and TEMP_CONFIG, unless PGHOST or PGPORT
# chooses a running one.  That server must preload the library.
ifeq ($(PGHOST)$(PGPORT),)
temp_config = $(addprefix --temp-config=,$(srcdir)/test/installcheck.conf $(TEMP_CONFIG))
REGRESS_OPTS = --temp-instance=./tmp_check $(temp_config)
ISOLATION_OPTS += --temp-instance=./tmp_check_iso $(temp_config)
REGRESS_PREP = refuse-root
endif

PG_CONFIG ?= pg_config
PGXS := $(shell $(PG_CONFIG) --pgxs)

# Do not build bitcode, because inlining these functions into JIT code gains nothing.  So clang
# is not needed.  "make with_llvm=yes" builds it anyway.
ifneq ($(origin with_llvm),command line)
override with_llvm = no
endif

# src/client/Makefile builds the client library and the command line.  These goals do not need
# PGXS, so they also work on a machine without PostgreSQL.
CLIENT_GOALS = client install-client uninstall-client clean-client deb pgxn plain print-plain
.PHONY: $(CLIENT_GOALS)
ifneq ($(filter-out $(CLIENT_GOALS),$(or $(MAKECMDGOALS),all)),)
include $(PGXS)
endif

.PHONY: refuse-root
refuse-root:
	@[ "$$(id -u)" != 0 ] || { echo 'PostgreSQL does not run as root. Run "make installcheck" as another user, or script/test.' >&2; exit 1; }

client:
	$(MAKE) -C src/client all

# The edition in plain SQL: one file for servers that cannot load an extension.
plain: $(PLAIN_SCRIPT)

$(PLAIN_SCRIPT) print-plain: src/sql/plain/begin.sql $(SQL_TABLES) $(call sql_files,plain,tables upgrade) $(SQL_PLAIN)
$(EXTENSION_SCRIPT): src/sql/extension/begin.sql $(SQL_TABLES) $(SQL_EXTENSION)
$(FROM_PLAIN_SCRIPT): src/sql/extension/from_plain_begin.sql $(SQL_EXTENSION) src/sql/extension/from_plain_end.sql
concatenate = sed 's/@VERSION@/$(EXTVERSION)/' $^
$(PLAIN_SCRIPT) $(DATA_built):
	$(concatenate) >$@.new
	mv $@.new $@

# For the copy in the command line.
print-plain:
	@$(concatenate)

install-client uninstall-client clean-client:
	$(MAKE) -C src/client $(@:-client=)

# The directory for packages and archives.
DIST = dist

# Debian packages of the extension and of the client.
deb:
	debian/build-packages $(DIST)

# The archive of the last commit for PGXN.
pgxn: pgxn_name = ruststream-$(shell sed -n 's/^    "version": "\(.*\)",/\1/p' META.json)
pgxn:
	mkdir -p $(DIST)
	git archive --format=zip --prefix=$(pgxn_name)/ -o $(DIST)/$(pgxn_name).zip HEAD

# Every object depends on every header, because there are few files.
$(OBJS): $(RS_HEADERS) ruststream.control

# ------------------------------------------------------------ for developers

CLANG ?= clang
CLANG_FORMAT ?= clang-format
CPPCHECK ?= cppcheck
FORMATTED = $(CORE_SOURCES) $(BACKEND_SOURCES) $(CLIENT_SOURCES) $(RS_HEADERS) \
	$(sort $(wildcard src/client/ruststream.h $(addsuffix *.h,$(dir $(CLIENT_SOURCES))) test/core/*.[ch] test/client/*.[ch] test/fuzz/*.[ch]))

.PHONY: version format format-check cppcheck clang-check walls

version:
	@echo $(EXTVERSION)

format:
	$(CLANG_FORMAT) -i $(FORMATTED)

format-check:
	$(CLANG_FORMAT) --dry-run -Werror $(FORMATTED)

# See test/precompiled/postgres.h.
test/precompiled/postgres.h.gch: test/precompiled/postgres.h
	$(CC) -I$(<D) $(CFLAGS) $(CPPFLAGS) -include postgres.h -x c-header -o $@ /dev/null

# cppcheck does not read the server's headers.  test/cppcheck.h replaces them.
cppcheck:
	$(CPPCHECK) --std=c11 --language=c --enable=warning,performance,portability \
		--inline-suppr --suppressions-list=test/cppcheck.suppressions \
		--error-exitcode=1 --quiet --library=posix -Isrc \
		--include=test/cppcheck.h -DRUSTSTREAM_FAILPOINTS \
		$(CORE_SOURCES) $(BACKEND_SOURCES)
	$(CPPCHECK) --std=c11 --language=c --enable=warning,performance,portability \
		--inline-suppr --suppressions-list=test/cppcheck.suppressions \
		--error-exitcode=1 --quiet --library=posix -Isrc -D_GNU_SOURCE \
		-DRS_WITH_SQLITE -DRS_WITH_MYSQL -DRS_WITH_POSTGRES -DRS_WITH_HTTP -DRUSTSTREAM_FAILPOINTS \
		-DRUSTSTREAM_VERSION='"$(EXTVERSION)"' -DRS_ENGINES='""' -DRS_DRIVERS='""' $(CLIENT_SOURCES)

# Compile with clang to get its warnings, and remove the result.  Ignore warnings in the server's
# headers.
clang-check: clang = $(CLANG) -std=gnu11 $(RUSTSTREAM_WARNINGS) -Werror $(RUSTSTREAM_CFLAGS) -isystem $(includedir_server) $(CPPFLAGS)
clang-check:
	rm -rf src/client/build-clang
	$(MAKE) -s -C src/client BUILD=build-clang CC=$(CLANG) CFLAGS=-O0 CLIENT_CFLAGS=-Werror all
	$(clang) -fsyntax-only $(CORE_SOURCES)
	$(clang) -Itest/precompiled -include postgres.h -x c-header -o src/client/build-clang/postgres.pch /dev/null
	$(clang) -fsyntax-only -include-pch src/client/build-clang/postgres.pch $(BACKEND_SOURCES)
	rm -rf src/client/build-clang

# Check the dependencies between the directories of src (see src/README.md).
walls: $(OBJS) client
	test/walls
