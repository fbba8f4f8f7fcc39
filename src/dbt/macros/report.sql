{# Messages for dbt's output, which does not show the server's notices. #}

{# Log the sources of a derived view whose changes are expensive, with the remedy. #}
{% macro log_costs(view) %}
	{% set query %}
		SELECT coalesce(source::pg_catalog.text, 'the clock'), method, pg_catalog.concat_ws(' ', note, missing_index)
		FROM ruststream.sources
		WHERE target = {{ ruststream.oid_of(view) }} AND (method IN ('scan', 'full') OR missing_index IS NOT NULL)
		ORDER BY 1
	{% endset %}
	{% for source, method, advice in run_query(query) %}
		{% do log(model.name ~ ': a change of ' ~ source ~ ' has the method "' ~ method ~ '". ' ~ advice, info=true) %}
	{% endfor %}
{% endmacro %}

{# Warn of each model below this node that dbt drops in every run.  A derived parent does that for its own parents. #}
{% macro warn_of_rebuilt_parents(node) %}
	{% for id in node.depends_on.nodes if id in graph.nodes %}
		{% set parent = graph.nodes[id] %}
		{% set remedy = {'view': 'stable_view', 'table': 'derived or incremental'}.get(parent.config.materialized) %}
		{% if remedy %}
			{% do exceptions.warn('Each run of ' ~ parent.name ~ ' drops the derived model ' ~ model.name
				~ '. Materialize ' ~ parent.name ~ ' as ' ~ remedy ~ '.') %}
		{% elif parent.config.materialized in ['stable_view', 'ephemeral', 'materialized_view'] %}
			{% do ruststream.warn_of_rebuilt_parents(parent) %}
		{% endif %}
	{% endfor %}
{% endmacro %}

{# Warn of the role's broken subscriptions, because CASCADE can drop a derived model that the run has not selected. #}
{% macro warn_of_broken_subscriptions() %}
	{% if execute and ruststream.find_relation(api.Relation.create(schema='ruststream', identifier='status')) %}
		{% set query %}
			SELECT subscription, explanation FROM ruststream_internal.full_status
			WHERE owner = current_user AND state = 'broken' ORDER BY 1
		{% endset %}
		{% for name, explanation in run_query(query) %}
			{% do exceptions.warn('Subscription "' ~ name ~ '" is broken: ' ~ explanation) %}
		{% endfor %}
	{% endif %}
{% endmacro %}
