# Test the client library, in a build with sanitizers and failure points.
#
#   make check           all of them, in TAP
#   make check-mysql     those that are about MySQL and MariaDB
#   make check-valgrind  the C programs under valgrind
#   make clean
#
# Variables: SANITIZE, the compiler's flags (empty: none); CHECK_TESTS and CHECK_ENGINES, the Perl files and the
# engines of the conformance suite that "make check" runs beside the C programs.

CC ?= cc
PKG_CONFIG ?= pkg-config
SANITIZE ?= -fsanitize=address,undefined -fno-sanitize-recover=undefined -fno-omit-frame-pointer
CHECK_TESTS ?= $(wildcard *.t)
CHECK_ENGINES ?= sqlite mariadb mysql
build = build
client = ../../src/client
FLAGS = -O1 -g $(SANITIZE) -DRUSTSTREAM_FAILPOINTS -Werror
COMPILE = $(CC) -std=c11 -D_GNU_SOURCE -Wall -Wextra -pedantic -pthread -I../../src $(FLAGS)
LIBRARIES = $(shell $(PKG_CONFIG) --libs jansson libcurl libcrypto $(patsubst sqlite,sqlite3,$(patsubst mysql,libmariadb,$(filter-out postgres,$(engines))))) -pthread
programs = url_test utf8_test json_test statement_test client_test memory_test
# The programs in "served" need a server, so a .t file starts one and runs them.
engines = $(shell $(MAKE) -s -C $(client) drivers)
served = batch_call $(if $(filter mysql,$(engines)),mysql_call mysql_statement_test)

all: library $(programs:%=$(build)/%) $(served:%=$(build)/%)

library:
	$(MAKE) -s -C $(client) BUILD=$(CURDIR)/$(build)/library CFLAGS='-O1 -g $(SANITIZE)' \
		CLIENT_CFLAGS='-DRUSTSTREAM_FAILPOINTS -Werror' all

$(build)/mysql_call $(build)/mysql_statement_test: FLAGS += $(shell $(PKG_CONFIG) --cflags libmariadb)
$(build)/%: %.c tap.h library
	$(COMPILE) -o $@ $< $(build)/library/libruststream.a $(LIBRARIES)

# Redirect the library's allocations to the wrappers in memory_test.c.
$(build)/memory_test: LIBRARIES += -Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=strdup

check: all
	@./check $(build) $(programs) $(CHECK_TESTS) $(if $(CHECK_ENGINES),'$(CHECK_ENGINES)')

check-mysql: all
	@./check $(build) mysql*.t upgrade.t 'mariadb mysql'

# Use a separate build, because valgrind does not work with sanitizers.
check-valgrind:
	$(MAKE) -s SANITIZE= build=build-valgrind all
	@CHECK_WITH='valgrind -q --error-exitcode=99 --leak-check=full --show-leak-kinds=definite' \
		./check build-valgrind $(programs)

clean:
	rm -rf $(build) build-valgrind

.PHONY: all library check check-mysql check-valgrind clean
