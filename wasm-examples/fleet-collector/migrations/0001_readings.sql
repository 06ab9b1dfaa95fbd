CREATE TABLE readings (
    site TEXT NOT NULL,
    sensor TEXT NOT NULL,
    time INTEGER NOT NULL,
    value REAL NOT NULL,
    PRIMARY KEY (site, sensor, time)
);
