/*
 * Nightly report: write yesterday's totals once per night.
 *
 * The totals and the end of the run are one commit.  If the server is down at night,
 * the run starts when the server is back.  With catch_up, no day is missed.
 */
CREATE TABLE sale (sold_at timestamptz, amount numeric);
CREATE TABLE daily_total (day date PRIMARY KEY, amount numeric);

CREATE FUNCTION report_yesterday(scheduled timestamptz) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO daily_total
        SELECT scheduled::date - 1, coalesce(sum(amount), 0)
        FROM sale WHERE sold_at >= scheduled::date - 1 AND sold_at < scheduled::date
    ON CONFLICT (day) DO UPDATE SET amount = excluded.amount;
END $$;
SELECT ruststream.schedule('daily-total', '30 0 * * *', 'report_yesterday', time_zone => 'Asia/Tokyo', catch_up => true);

-- Try it now.  The function's dates are those of the schedule's zone.
SET TimeZone = 'Asia/Tokyo';
INSERT INTO sale VALUES (current_date - interval '2 hours', 10), (current_date - interval '1 hour', 5);
SELECT ruststream.run_now('daily-total');

-- Wait for the run.
CALL ruststream.wait_for('daily-total');

SELECT amount FROM daily_total;
--  amount
-- --------
--      15
