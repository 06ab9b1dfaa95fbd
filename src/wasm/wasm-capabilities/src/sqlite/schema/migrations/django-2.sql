BEGIN;
--
-- Alter field name on user
--
CREATE TABLE "new__users" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "name" text NOT NULL);
INSERT INTO "new__users" ("id", "name") SELECT "id", coalesce("name", 'anonymous') FROM "users";
DROP TABLE "users";
ALTER TABLE "new__users" RENAME TO "users";
COMMIT;
