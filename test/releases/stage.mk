# Build the extensions and the plain SQL edition of an earlier release, and install them into its directory "stage".
# EarlierRelease.pm runs this file in the release's source.
#
# A second call does nothing, because a server may have loaded the installed library.
header := $(dir $(lastword $(MAKEFILE_LIST)))../precompiled/postgres.h
FLAGS = RUSTSTREAM_CFLAGS='-O0 -g0 -w -pipe -Iprecompiled'

# The precompiled header saves a third of the time.  It needs the flags of the release's own Makefile.
PRECOMPILE = header: ; $$(CC) $$(CFLAGS) $$(CPPFLAGS) -include postgres.h -x c-header \
	-o precompiled/postgres.h.gch /dev/null

stage:
	mkdir -p precompiled
	cp $(header) precompiled
	$(MAKE) $(FLAGS) --eval='$(PRECOMPILE)' header
	$(MAKE) $(FLAGS) DESTDIR=$(CURDIR)/stage.new install plain
	mv stage.new stage
