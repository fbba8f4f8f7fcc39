"""Tell from the text of a statement whether it can write."""

import re
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple


class Kind(Enum):
    READ = auto()
    UNCLEAR = auto()  # Only the server knows, as for a SELECT that calls a function.
    ROWS = auto()  # It writes unless its status has 0 rows.
    WRITE = auto()
    SCRIPT = auto()  # It can commit a part of its work, and then fail.
    COMMIT = auto()
    ROLLBACK = auto()
    SAVEPOINT = auto()
    RELEASE = auto()
    ROLLBACK_TO = auto()


class Statement(NamedTuple):
    kind: Kind
    functions: frozenset[str] = frozenset()  # that may write, if nothing else in it can
    locks_rows: bool = False
    savepoint: str = ""


# Longer texts seldom repeat, and would fill the cache with data.
_MAX_CACHED = 10_000

# Constants, comments and quoted names.  The group keeps the quoted name of a function.
_QUOTED = re.compile(
    r"""\b[eE]'(?:[^'\\]|\\.)*+'|'[^']*'|"([^"]*)"(?=\s*\()|"[^"]*"|`[^`]*`"""
    r"|--[^\n]*|/\*.*?\*/|(?<!\w)\$((?!\d)\w*)\$.*?\$\2\$",
    re.DOTALL,
)
_WORD = re.compile(r"\w+")
_CALLED = re.compile(r"\b(\w++)\s*\(")
_LOCK = re.compile(r"\bfor\s+(?:(?:no\s+)?key\s+)?(?:update|share)\b")
_CHANGE = re.compile(r"\b(?:insert|update|delete|merge|into)\b")
_COPY_FROM = re.compile(r"\s*copy\b[\s.\w]*(?:\([^)]*\))?\s*\bfrom\b")
_MAY_COMMIT = re.compile(r"\b(?:commit|call)\b", re.IGNORECASE)

# By the first word of a statement:
_QUERIES = {"select", "with", "values", "table", "explain", "copy"}
_KINDS = {
    **dict.fromkeys(["insert", "update", "delete", "merge", "replace"], Kind.ROWS),
    **dict.fromkeys(["commit", "end"], Kind.COMMIT),
    **dict.fromkeys(["rollback", "abort"], Kind.ROLLBACK),
    **dict.fromkeys(["execute", "do"], Kind.UNCLEAR),
    **dict.fromkeys(
        """analyze begin checkpoint close deallocate declare describe discard fetch listen
        lock move notify pragma prepare reset set show start unlisten use vacuum""".split(),
        Kind.READ,
    ),
    "call": Kind.SCRIPT,
    "savepoint": Kind.SAVEPOINT,
    "release": Kind.RELEASE,
}

# Common words before a parenthesis that write no row.  Any other makes a query UNCLEAR.
_HARMLESS = frozenset(
    """all and any array as between by case copy distinct else except exists explain
    filter from having in intersect join lateral like not on or over row select then
    union using values when where
    avg cast coalesce count extract greatest least lower max min now nullif sum upper
    clock_timestamp current_setting nextval pg_backend_pid pg_notify pg_sleep set_config
    pg_advisory_lock pg_advisory_unlock pg_advisory_xact_lock pg_try_advisory_lock
    pg_try_advisory_xact_lock""".split()
)

#: The ORM's other functions.  They only read, but a user's function can have such a name.
ORM_FUNCTIONS = frozenset(
    """abs acos akeys any_value array_agg array_length ascii asin atan atan2 avals
    bit_and bit_or bit_xor bool_and bool_or ceiling chr concat corr cos cot covar_pop
    covar_samp cume_dist date_trunc degrees dense_rank digest exp first_value floor
    gen_random_uuid host isempty json_array json_object jsonb_agg jsonb_build_array
    jsonb_build_object lag last_value lead left length ln log lower_inc lower_inf lpad
    ltrim md5 mod nth_value ntile numeric percent_rank phraseto_tsquery pi
    plainto_tsquery power radians random rank regr_avgx regr_avgy regr_count
    regr_intercept regr_r2 regr_slope regr_sxx regr_sxy regr_syy repeat replace reverse
    right round row_number rpad rtrim setweight sha1 sha224 sha256 sha384 sha512 sign
    similarity sin sqrt statement_timestamp stddev_pop stddev_samp
    strict_word_similarity string_agg strpos substring tan to_tsquery to_tsvector trim
    ts_headline ts_rank ts_rank_cd unaccent upper_inc upper_inf uuidv4 uuidv7 var_pop
    var_samp varchar websearch_to_tsquery word_similarity""".split()
)


def classify(text: str) -> Statement:
    """Describe a statement, or several that semicolons separate."""
    return _classify(text) if len(text) > _MAX_CACHED else _classify_cached(text)


def _classify(text: str) -> Statement:
    bare = _QUOTED.sub(lambda match: f" {match[1] or ''} ", text).lower()
    parts = [_classify_one(part, text) for part in bare.split(";") if part.strip()]
    if len(parts) == 1:
        return parts[0]
    kinds = {part.kind for part in parts}
    locks_rows = any(part.locks_rows for part in parts)
    if kinds.isdisjoint({Kind.UNCLEAR, Kind.ROWS, Kind.WRITE, Kind.SCRIPT}):
        return Statement(Kind.READ, locks_rows=locks_rows)
    if kinds <= {Kind.READ, Kind.UNCLEAR}:
        return Statement(Kind.UNCLEAR, locks_rows=locks_rows)
    may_commit = not kinds.isdisjoint({Kind.COMMIT, Kind.SCRIPT})
    return Statement(Kind.SCRIPT if may_commit else Kind.WRITE)


_classify_cached = lru_cache(maxsize=256)(_classify)


def _classify_one(bare: str, text: str) -> Statement:
    """Describe one statement of a text.  `bare` has lower case, and nothing in quotes."""
    first = _WORD.search(bare)
    word = first[0] if first else ""
    if word == "copy" and _COPY_FROM.match(bare):
        return Statement(Kind.ROWS)
    if word in _QUERIES:
        bare, locks = _LOCK.subn("", bare)
        if _CHANGE.search(bare):
            return Statement(Kind.UNCLEAR, locks_rows=locks > 0)
        functions = frozenset(_CALLED.findall(bare)) - _HARMLESS
        return Statement(Kind.UNCLEAR if functions else Kind.READ, functions, locks > 0)
    kind = _KINDS.get(word, Kind.WRITE)
    if word == "do" and _MAY_COMMIT.search(text):
        kind = Kind.SCRIPT
    elif kind is Kind.ROLLBACK and "to" in bare.split():
        kind = Kind.ROLLBACK_TO
    if kind in (Kind.SAVEPOINT, Kind.RELEASE, Kind.ROLLBACK_TO):
        return Statement(kind, savepoint=_WORD.findall(text)[-1].lower())
    return Statement(kind)
