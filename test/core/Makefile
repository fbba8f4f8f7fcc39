# Golden tests of src/core and src/derive/core; they need a C compiler and no database.
#
#   make check      build, compare with expected/, report in TAP
#   make accept     copy the current output to expected/; check the diff before you commit
#   make clean

CFLAGS ?= -O1 -g
CORE_CFLAGS = -Wall -Wextra -Werror -std=c2x -pedantic

COMPILE = $(CC) $(CFLAGS) $(CORE_CFLAGS) -I$(core) -I$(derive_core)

core = ../../src/core
derive_core = ../../src/derive/core
build = build

sources := $(notdir $(wildcard $(core)/*.c $(derive_core)/*.c))
objects := $(sources:%.c=$(build)/%.o)
sections = settle prune statement problem key isolation backoff strategy pacing pool buffer time schedule scan \
	health statement_sqlite statement_mysql

# The external symbols that the core may use: some of <string.h>, and those that
# compilers insert (clang replaces a memcmp for equality by bcmp).  Sanitizers
# insert more, so the last two tests fail with them.
allowed = mem(cpy|set|cmp|chr)|bcmp|str(len|cmp|ncmp|chr|spn|cspn|str)|rs_[a-z_]+|__stack_chk_fail|_GLOBAL_OFFSET_TABLE_

all: $(build)/core_test

vpath %.c $(core) $(derive_core)

$(build)/%.o: %.c $(wildcard $(core)/*.h $(derive_core)/*.h) | $(build)
	$(COMPILE) -c -o $@ $<

$(build)/core_test: core_test.c $(objects) $(core)/core.h
	$(COMPILE) -o $@ core_test.c $(objects)

$(build):
	mkdir -p $@

check: $(build)/core_test
	@./check $(build) '$(allowed)' $(sections)

accept: $(build)/core_test
	for section in $(sections); do $(build)/core_test $$section > expected/$$section.txt || exit; done

clean:
	rm -rf $(build)

.PHONY: all check accept clean
