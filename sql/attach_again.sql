-- Call attach_queue again: it replaces the description, and the subscriptions remain.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream;
RESET client_min_messages;
CREATE SCHEMA rs_again;
SET search_path = rs_again;
CREATE TABLE tasks (id int PRIMARY KEY, payload jsonb, locked_until timestamptz, done_at timestamptz);
CREATE INDEX ON tasks (id) WHERE done_at IS NULL;
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';

SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('tasks', 'tasks', 'handle', workers => 0);
INSERT INTO tasks VALUES (1, '{}');
CALL ruststream.drain('tasks');
SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', processed_at_column => 'done_at');
INSERT INTO tasks VALUES (2, '{}');
CALL ruststream.drain('tasks');
SELECT id, done_at IS NOT NULL AS done FROM tasks;

-- The new description lacks a role that the handler needs: status shows that the subscription is
-- broken.
SELECT ruststream.attach_queue('tasks', 'id', processed_at_column => 'done_at');
INSERT INTO tasks VALUES (3, '{}');
CALL ruststream.drain('tasks');
SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', processed_at_column => 'done_at');
CALL ruststream.drain('tasks');
SELECT id, done_at IS NOT NULL AS done FROM tasks ORDER BY id;

-- The columns that protect a running row cannot change while the queue has subscriptions.
\set VERBOSITY terse
SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', locked_until_column => 'locked_until', delete_finished => true);
SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', lock_key => '{id}', delete_finished => true);
SELECT ruststream.unsubscribe('tasks');
SELECT ruststream.attach_queue('tasks', 'id', payload_column => 'payload', lock_key => '{id}', delete_finished => true);

-- A renamed column may be named again, but the key's other text and the form must stay.
SELECT ruststream.subscribe('tasks', 'tasks', 'handle', workers => 0);
ALTER TABLE tasks RENAME id TO task_id;
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', lock_key => 'task-{task_id}', delete_finished => true);
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', lock_key => '{task_id}', delete_finished => true);
CALL ruststream.drain('tasks', 1);
SELECT task_id FROM tasks;
SELECT ruststream.unsubscribe('tasks');
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', locked_until_column => 'locked_until', delete_finished => true);
SELECT ruststream.subscribe('tasks', 'tasks', 'handle', workers => 0);
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', locked_until_column => 'done_at', delete_finished => true);
ALTER TABLE tasks RENAME locked_until TO lease;
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.attach_queue('tasks', 'task_id', payload_column => 'payload', locked_until_column => 'lease', delete_finished => true);

SET client_min_messages = error;
DROP SCHEMA rs_again CASCADE;
