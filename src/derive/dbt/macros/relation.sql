{# Compare a model with its relation in the database, and change only the parts that differ. #}

{# Return a value as a string constant of SQL. #}
{% macro quoted(value) %}
	{{ return(dbt.string_literal(dbt.escape_single_quotes(value | string))) }}
{% endmacro %}

{# Return an SQL expression for the OID of a relation.  Its value is NULL if the relation does not exist. #}
{% macro oid_of(relation) %}
	{{ return('pg_catalog.to_regclass(' ~ ruststream.quoted(relation) ~ ')') }}
{% endmacro %}

{# Begin the model's transaction, which run_query would not do.  Run its sql_header, and check its contract. #}
{% macro begin_model(query) %}
	{% call statement('begin') %}
		{{ config.get('sql_header') or 'SELECT' }}
	{% endcall %}
	{% if config.get('contract').enforced %}
		{% do get_assert_columns_equivalent(query) %}
	{% endif %}
{% endmacro %}

{#
	Return the existing relation of this name with its type, or none.  dbt's cache could be wrong, because it infers
	the effects of CASCADE from the dependencies at the start of the run.
#}
{% macro find_relation(relation) %}
	{% set found = run_query('SELECT relkind FROM pg_catalog.pg_class WHERE oid = ' ~ ruststream.oid_of(relation)) %}
	{% set types = {'m': 'materialized_view', 'v': 'view'} %}
	{{ return(relation.incorporate(type=types.get(found[0][0], 'table')) if found else none) }}
{% endmacro %}

{#
	Compare a view or a materialized view with a query.  Return the booleans is_same and keeps_columns.

	The server prints both definitions.  So comments and layout do not count, but a new column behind a "*" does.
#}
{% macro compare_query(view, query) %}
	{% set wanted = 'pg_temp.ruststream_wanted' %}
	{% do run_query('CREATE VIEW ' ~ wanted ~ ' AS ' ~ query) %}
	{% set comparison %}
		SELECT pg_catalog.pg_get_viewdef(v.existing) = pg_catalog.pg_get_viewdef(v.wanted) AS is_same,
			NOT EXISTS (
				SELECT attnum, attname, atttypid, atttypmod, attcollation FROM pg_catalog.pg_attribute
				WHERE attrelid = v.existing AND attnum > 0
				EXCEPT
				SELECT attnum, attname, atttypid, atttypmod, attcollation FROM pg_catalog.pg_attribute
				WHERE attrelid = v.wanted) AS keeps_columns
		FROM (VALUES ({{ ruststream.oid_of(view) }}, {{ ruststream.oid_of(wanted) }})) AS v (existing, wanted)
	{% endset %}
	{% set result = run_query(comparison)[0] %}
	{% do run_query('DROP VIEW ' ~ wanted) %}
	{{ return(result) }}
{% endmacro %}

{#
	Create and drop indexes until the relation has those of the model's "indexes".

	dbt names its indexes with 32 hexadecimal digits, so other indexes, such as that of derive, stay.  Here the first 16
	digits identify the definition.  The others differ between the old and the new view, which exist at the same time.
#}
{% macro match_indexes(relation) %}
	{% set wanted = {} %}
	{% for entry in config.get('indexes') or [] %}
		{% set index = adapter.parse_index(entry) %}
		{% do wanted.update({local_md5(tojson([index.columns, index.unique, index.type]))[:16]: index}) %}
	{% endfor %}
	{% set query %}
		SELECT pg_catalog.left(c.relname, 16), c.oid::pg_catalog.regclass
		FROM pg_catalog.pg_index AS i JOIN pg_catalog.pg_class AS c ON c.oid = i.indexrelid
		WHERE i.indrelid = {{ ruststream.oid_of(relation) }} AND c.relname ~ '^[0-9a-f]{32}$'
	{% endset %}
	{% set existing = run_query(query) %}

	{% for digest, index in wanted.items() if digest not in existing.columns[0].values() %}
		{% call statement('create_index') %}
			CREATE {{ 'UNIQUE' if index.unique }} INDEX "{{ digest }}{{ local_md5(invocation_id ~ this)[:16] }}"
			ON {{ relation }} USING {{ index.type or 'btree' }} ({{ index.columns | join(', ') }})
		{% endcall %}
	{% endfor %}
	{# Drop last, because that blocks readers until the commit. #}
	{% for digest, name in existing if digest not in wanted %}
		{% do run_query('DROP INDEX ' ~ name) %}
	{% endfor %}
{% endmacro %}

{#
	Grant and revoke until the relation has the model's "grants", if the model has any.

	dbt's apply_grants reads information_schema, which omits materialized views.  So it would never revoke.  It would
	also repeat each GRANT, and that makes the derived models above refresh all keys.
#}
{% macro match_grants(relation) %}
	{% set wanted = config.get('grants') %}
	{% if wanted %}
		{% set query %}
			SELECT coalesce(r.rolname, 'public') AS grantee, a.privilege_type
			FROM pg_catalog.pg_class AS c, pg_catalog.aclexplode(c.relacl) AS a
				LEFT JOIN pg_catalog.pg_roles AS r ON r.oid = a.grantee
			WHERE c.oid = {{ ruststream.oid_of(relation) }} AND a.grantor = c.relowner AND a.grantee <> c.relowner
		{% endset %}
		{% set existing = adapter.standardize_grants_dict(run_query(query)) %}
		{% for command in get_dcl_statement_list(relation, diff_of_two_dicts(existing, wanted), get_revoke_sql)
			+ get_dcl_statement_list(relation, diff_of_two_dicts(wanted, existing), get_grant_sql) %}
			{% do run_query(command) %}
		{% endfor %}
	{% endif %}
{% endmacro %}
