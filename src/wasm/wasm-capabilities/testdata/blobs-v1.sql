-- The database of an app's blobs, as release 0.2.1 writes it.
PRAGMA auto_vacuum = INCREMENTAL;
CREATE TABLE containers (name TEXT PRIMARY KEY, created_at INTEGER NOT NULL);
CREATE TABLE objects (id INTEGER PRIMARY KEY, container TEXT NOT NULL REFERENCES containers ON DELETE CASCADE, name TEXT, size INTEGER NOT NULL, written_at INTEGER NOT NULL, UNIQUE (container, name));
CREATE INDEX uploads ON objects (written_at) WHERE name IS NULL;
CREATE TABLE chunks (object INTEGER NOT NULL REFERENCES objects ON DELETE CASCADE, number INTEGER NOT NULL, data BLOB NOT NULL, PRIMARY KEY (object, number));

INSERT INTO containers VALUES ('c', 1790000000);
INSERT INTO objects VALUES (-7, 'c', 'greeting', 5, 1790000001);
INSERT INTO chunks VALUES (-7, 0, x'68656c6c6f');
INSERT INTO objects VALUES (8, 'c', 'dir/large', 524291, 1790000002);
INSERT INTO chunks VALUES (8, 0, zeroblob(524288)), (8, 1, x'656e64');

-- An upload that was never finished.
INSERT INTO objects VALUES (9, 'c', NULL, 600000, 1000000000);
INSERT INTO chunks VALUES (9, 0, zeroblob(524288));
