# Build the programs of the systems under test (SUBJECTS), and install the packages that they need into build/.

TOP = ../../..
PIP = $(RUSTSTREAM_PYTHON) -m pip install --upgrade --quiet --root-user-action=ignore --target build/python
NPM_FLAGS = --loglevel=error --no-audit --no-fund

NODE = node node-plain node-pooled node-plain-pooled
BUILT = python children children-plain $(NODE) go pgmq graphile-worker procrastinate river river-tx
.PHONY: all $(BUILT)
all: $(filter $(BUILT),$(SUBJECTS))

python:
	$(PIP) 'psycopg[binary]' psycopg-pool psutil

children children-plain: python

# In the package's directory, the package's name leads to the compiled files.
node:
	node $(TOP)/src/node/scripts/prepare.ts
	cp ours.mjs $(TOP)/src/node/torture.mjs

$(filter-out node,$(NODE)): node

go:
	mkdir -p build/go
	cp ours.go $(addprefix $(TOP)/examples/workers/go/,worker.go go.mod go.sum) build/go
	cd build/go && go build -o worker .

# The peers have the versions of the results in docs/reliability.md.

# The Python client of pgmq contains its SQL script.
pgmq:
	$(PIP) --no-deps pgmq==1.1.4

graphile-worker:
	npm install $(NPM_FLAGS) --prefix build/node graphile-worker@0.17.3
	cp graphile.cjs build/node

procrastinate:
	$(PIP) procrastinate==3.10.0

river:
	cd river && go build -o ../build/river .

river-tx: river
