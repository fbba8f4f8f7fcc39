{#
	A materialized view that ruststream.derive keeps fresh.  The model's meta.derive has the arguments of that call.

	The view is built only if its query has changed, or with --full-refresh.  All changes are one transaction, so the
	old view stays derived if derive refuses the new one.
#}
{% materialization derived, adapter='postgres' %}
	{% set view = this.incorporate(type='materialized_view') %}
	{% set options = (config.get('meta') or {}).get('derive', {}) %}

	{% do ruststream.require_extension() %}
	{% do ruststream.warn_of_rebuilt_parents(model) %}
	{{ run_hooks(pre_hooks, inside_transaction=false) }}
	{{ run_hooks(pre_hooks, inside_transaction=true) }}
	{% do ruststream.begin_model(sql) %}

	{% set old = ruststream.find_relation(view) %}
	{% set is_kept = old and old.is_materialized_view and not should_full_refresh()
		and ruststream.compare_query(old, sql).is_same %}
	{% if is_kept %}
		{% do store_raw_result('main', message='KEPT', code='KEPT', rows_affected=0) %}
		{% do ruststream.match_indexes(view) %}
	{% else %}
		{# Use another name first, so that readers have the old view during the slow steps. #}
		{% set new = make_intermediate_relation(view) %}
		{% call statement('main') %}
			CREATE MATERIALIZED VIEW {{ new }} AS {{ sql }}
		{% endcall %}
		{% do ruststream.match_indexes(new) %}
		{% do drop_relation_if_exists(old) %}
		{% do adapter.rename_relation(new, view) %}
	{% endif %}
	{% do ruststream.match_grants(view) %}
	{% do persist_docs(view, model) %}
	{% do ruststream.call_derive(view, options) %}
	{% do ruststream.log_costs(view) %}

	{{ run_hooks(post_hooks, inside_transaction=true) }}
	{% do adapter.commit() %}
	{# Later models and tests expect the changes of earlier models, as after a REFRESH. #}
	{% if is_kept and options.get('workers') != 0 %}
		{% do ruststream.wait_for(view) %}
	{% endif %}
	{{ run_hooks(post_hooks, inside_transaction=false) }}
	{{ return({'relations': [view]}) }}
{% endmaterialization %}

{# Fail before a model is built if the database cannot derive it. #}
{% macro require_extension() %}
	{% if not run_query("SELECT 1 FROM pg_catalog.pg_extension WHERE extname = 'ruststream_derive'") %}
		{% do exceptions.raise_compiler_error('The materialization "derived" needs the extension ruststream_derive. '
			~ 'Run CREATE EXTENSION ruststream_derive CASCADE as a superuser.') %}
	{% endif %}
{% endmacro %}

{# Call derive with a dictionary of named arguments.  A list stands for an array of column names. #}
{% macro call_derive(view, options) %}
	{% call statement('derive') %}
		SELECT ruststream.derive({{ ruststream.quoted(view.include(database=false)) }}
		{%- for name, value in options.items() if value is not none %},
			{{ adapter.quote(name) }} =>
			{%- if value is sequence and value is not string %}
				ARRAY[{% for column in value %}{{ ruststream.quoted(column) }}{{ ', ' if not loop.last }}{% endfor %}]
					::pg_catalog.name[]
			{%- else %}
				{{ ruststream.quoted(value) }}
			{%- endif %}
		{%- endfor %})
	{% endcall %}
{% endmacro %}

{# Wait until a derived view has all committed changes.  Fail if its subscription is paused or broken. #}
{% macro wait_for(view) %}
	{% set timeout = var('ruststream_timeout', '10 min') %}
	{% set name = view.include(database=false) %}
	{% call statement('wait') %}
		CALL ruststream.wait_for({{ ruststream.quoted(name) }}, {{ ruststream.quoted(timeout) }})
	{% endcall %}
	{% do adapter.commit() %}
{% endmacro %}
