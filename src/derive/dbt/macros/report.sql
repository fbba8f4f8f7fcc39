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

{# Return true if a node is built on one of the nodes with these ids. #}
{% macro is_built_on(node, ids) %}
	{% for id in node.depends_on.nodes if id in graph.nodes %}
		{% if id in ids or ruststream.is_built_on(graph.nodes[id], ids) %}
			{{ return(true) }}
		{% endif %}
	{% endfor %}
	{{ return(false) }}
{% endmacro %}

{# Warn of missing derived models above those that were built, because CASCADE also drops unselected models. #}
{% macro warn_of_dropped_models(results) %}
	{% if execute %}
		{% set built = results | selectattr('status', 'eq', 'success') | rejectattr('message', 'eq', 'KEPT')
			| map(attribute='node.unique_id') | list %}
		{% for node in graph.nodes.values() | sort(attribute='name') if node.config.materialized == 'derived' %}
			{% set view = api.Relation.create(schema=node.schema, identifier=node.alias) %}
			{% if ruststream.is_built_on(node, built) and not ruststream.find_relation(view) %}
				{% do exceptions.warn('The derived model ' ~ node.name ~ ' does not exist. Select it too.') %}
			{% endif %}
		{% endfor %}
	{% endif %}
{% endmacro %}

{# Warn of the role's broken subscriptions. #}
{% macro warn_of_broken_subscriptions() %}
	{% if execute and ruststream.find_relation(api.Relation.create(schema='ruststream', identifier='status')) %}
		{% set query %}
			SELECT subscription, explanation FROM ruststream.status
			WHERE state = 'broken'
				AND subscription IN (SELECT name FROM ruststream.subscriptions WHERE owner = current_user)
			ORDER BY 1
		{% endset %}
		{% for name, explanation in run_query(query) %}
			{% do exceptions.warn('Subscription "' ~ name ~ '" is broken: ' ~ explanation) %}
		{% endfor %}
	{% endif %}
{% endmacro %}
