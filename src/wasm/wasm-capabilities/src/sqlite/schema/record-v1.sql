CREATE TABLE _coracle_migrations
    (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, sha256 TEXT NOT NULL, applied_at TEXT, copy TEXT);
INSERT INTO _coracle_migrations VALUES
    (1, '1_a', '5d4dfde3b9ddf0a46b24120bb95e8ec12aaf6782f4c94912c492152df44fac27', NULL, NULL),
    (2, '2_b', 'b1fef1ac22eb19a04372fc5939ae4da7b44217237941135885fc5e349ffb7263', '2026-12-31T12:00:00.000Z',
        'default.before-migration-2');
CREATE TABLE a (x);
CREATE TABLE b (x);
