{#
	A view that keeps the derived models above it.  dbt's own "view" drops them with CASCADE in each run.

	PostgreSQL can replace a view in place only if it keeps its columns, and adds new ones at the end.  Otherwise this
	materialization has to drop the view too.  A view has no rows to rebuild, so --full-refresh makes no difference.
#}
{% materialization stable_view, adapter='postgres' %}
	{% set view = this.incorporate(type='view') %}

	{{ run_hooks(pre_hooks, inside_transaction=false) }}
	{{ run_hooks(pre_hooks, inside_transaction=true) }}
	{% do ruststream.begin_model(sql) %}

	{% set old = ruststream.find_relation(view) %}
	{% set comparison = ruststream.compare_query(old, sql) if old and old.is_view else none %}
	{% if comparison and comparison.is_same %}
		{% do store_raw_result('main', message='KEPT', code='KEPT', rows_affected=0) %}
	{% else %}
		{% if not (comparison and comparison.keeps_columns) %}
			{% do drop_relation_if_exists(old) %}
		{% endif %}
		{% call statement('main') %}
			CREATE OR REPLACE VIEW {{ view }} AS {{ sql }}
		{% endcall %}
	{% endif %}
	{% do ruststream.match_grants(view) %}
	{% do persist_docs(view, model) %}

	{{ run_hooks(post_hooks, inside_transaction=true) }}
	{% do adapter.commit() %}
	{{ run_hooks(post_hooks, inside_transaction=false) }}
	{{ return({'relations': [view]}) }}
{% endmaterialization %}
