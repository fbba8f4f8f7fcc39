-- Return the statement that makes task $2 of subscription $1 due now.  That statement fires the queue's
-- triggers, so only the subscription's owner may run it.  Otherwise the triggers would get another role's privileges.
SELECT CASE
	WHEN s.owner::text NOT IN (current_user::text, quote_ident(current_user))
		THEN jsonb_build_object('error', 'only the owner of the subscription can retry a task',
			'hint', format('Connect as %s.', s.owner))
	WHEN w.cause <> 'not_due' THEN jsonb_build_object('error', w.explanation)
	ELSE jsonb_build_object('execute', w.remedy) END
FROM ruststream.subscriptions AS s
	CROSS JOIN LATERAL ruststream.why(s.queue, $2) AS w
WHERE s.name = $1
