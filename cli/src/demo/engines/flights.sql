-- The demo's job in Flink SQL: flights and departure delays per carrier and day.

CREATE TABLE departures (
    carrier STRING,
    dep_delay INT,
    time_hour STRING,
    scheduled AS TO_TIMESTAMP(REPLACE(LEFT(time_hour, 19), 'T', ' ')),
    WATERMARK FOR scheduled AS scheduled - INTERVAL '1' HOUR
) WITH (
    'connector' = 'filesystem',
    'path' = '{directory}/source',
    'source.monitor-interval' = '200ms',
    'format' = 'csv',
    'csv.null-literal' = ''
);

CREATE TABLE delays (
    window_start TIMESTAMP(3),
    carrier STRING,
    flights BIGINT,
    departed BIGINT,
    delay_minutes INT
) WITH (
    'connector' = 'filesystem',
    'path' = '{directory}/sink',
    'format' = 'csv'
);

INSERT INTO delays
SELECT window_start, carrier, COUNT(*), COUNT(dep_delay), SUM(dep_delay)
FROM TUMBLE(TABLE departures, DESCRIPTOR(scheduled), INTERVAL '1' DAY)
GROUP BY window_start, window_end, carrier;
