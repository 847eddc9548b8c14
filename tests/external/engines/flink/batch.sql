-- Two batch jobs; the second reads what the first wrote.
SET 'execution.runtime-mode' = 'batch';
CREATE TABLE numbers (n BIGINT) WITH (
    'connector' = 'datagen', 'number-of-rows' = '100',
    'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '100'
);
CREATE TABLE copied (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '{directory}/copied', 'format' = 'csv');
CREATE TABLE totals (line STRING) WITH ('connector' = 'filesystem', 'path' = '{directory}/totals', 'format' = 'raw');
CREATE FUNCTION describe_total AS 'DescribeTotal';

INSERT INTO copied SELECT n FROM numbers;
EXECUTE STATEMENT SET BEGIN
    INSERT INTO totals SELECT describe_total('sum; é', SUM(n)) FROM copied;
    INSERT INTO totals SELECT describe_total('count', COUNT(*)) FROM copied; -- it's the last
END;
