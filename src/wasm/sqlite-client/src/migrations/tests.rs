use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::*;

fn file(path: &str, sql: &str) -> Migration {
    Migration::new(path, sql).unwrap().unwrap()
}

fn record(source: Source, row: &[&str]) -> Record {
    Record::new(source, row.iter().map(|value| (*value).to_owned()).collect())
}

#[test]
fn every_layout_gives_the_same_name() {
    for path in ["02_a.sql", "02_a.SQL", "02_a.up.sql", "02_a/migration.sql"] {
        let migration = file(path, "");
        assert_eq!((migration.name.as_str(), migration.number), ("02_a", 2), "{path}");
    }
    for path in ["02_a.down.sql", "02_a/down.sql"] {
        assert_eq!(Migration::new(path, ""), Ok(None));
    }
    for path in ["seed.sql", "é.sql", "02_a/up.sql", "old/02_a/migration.sql", "99999999999999999999_a.sql"] {
        assert_eq!(Migration::new(path, ""), Err(MigrationError::Layout(path.to_owned())));
    }
}

#[test]
fn files_are_sorted_by_number_whatever_their_padding() {
    for seed in 0..20 {
        let padded = |number: usize| file(&format!("{number:0width$}_a.sql", width = number % 4), "");
        let mut files: Vec<_> = (0..120).map(padded).collect();
        files.shuffle(&mut StdRng::seed_from_u64(seed));

        sort(&mut files).unwrap();
        assert!(files.iter().map(|file| file.number).eq(0..120), "seed {seed}");
    }
}

#[test]
fn files_with_one_number_are_sorted_by_name() {
    let mut files = [file("2_phone.sql", ""), file("2_mail.sql", ""), file("1_users.sql", "")];
    sort(&mut files).unwrap();
    assert_eq!(files.map(|file| file.name), ["1_users", "2_mail", "2_phone"]);

    assert!(matches!(sort(&mut [file("1_a.sql", ""), file("1_a.up.sql", "")]), Err(MigrationError::SameName(..))));
}

#[test]
fn down_migration_under_another_tools_name_is_rejected() {
    for [up, down] in [["1_a_up.sql", "1_a_down.sql"], ["1.do.a.sql", "1.undo.a.sql"], ["1_a.sql", "1_a.rollback.sql"]]
    {
        let result = sort(&mut [file(up, ""), file(down, "")]);
        assert_eq!(result, Err(MigrationError::Reverts { path: down.to_owned(), other: up.to_owned() }));
    }
}

/// Each records the migrations 1 and 2.
const RECORD_TABLES: [&str; 5] = [
    "CREATE TABLE \"applied \"\"steps\"(\n\t\tid         INTEGER PRIMARY KEY AUTOINCREMENT,\n\t\tname       TEXT UNIQUE,
        applied_at TIMESTAMP DEFAULT CURRENT_TIMESTAMP NOT NULL\n);
    INSERT INTO \"applied \"\"steps\" (name) VALUES ('01_a.sql'), ('02_b.sql')",
    "CREATE TABLE \"schema_migrations\" (version varchar(128) primary key); INSERT INTO schema_migrations VALUES ('01'), ('02')",
    "CREATE TABLE schema_migrations (version uint64,dirty bool); INSERT INTO schema_migrations VALUES (2, false)",
    "CREATE TABLE goose_db_version (id INTEGER PRIMARY KEY, version_id, is_applied);
    INSERT INTO goose_db_version (version_id, is_applied) VALUES (0, 1), (1, 1), (2, 1), (3, 1), (3, 0)",
    "CREATE TABLE gorp_migrations (id, applied_at); INSERT INTO gorp_migrations (id) VALUES ('01_a.sql'), ('02_b.sql')",
];

#[test]
fn tables_of_other_tools_are_adopted() {
    crate::initialize();
    for schema in RECORD_TABLES {
        let database = rusqlite::Connection::open_in_memory().unwrap();
        database.execute_batch(schema).unwrap();
        database
            .execute_batch("CREATE TABLE jobs (id, name, applied_at); INSERT INTO jobs (name) VALUES ('03_c.sql')")
            .unwrap();
        let query = |sql: &str| -> Vec<Vec<String>> {
            let mut statement = database.prepare(sql).unwrap();
            let columns = 0..statement.column_count();
            let rows =
                statement.query_map([], |row| Ok(columns.clone().map(|at| row.get(at).unwrap_or_default()).collect()));
            rows.unwrap().map(Result::unwrap).collect()
        };

        let mut records = Vec::new();
        for (source, sql) in query(TABLES).iter().filter_map(|table| Source::of(table)) {
            records.extend(query(&sql).into_iter().map(|row| Record::new(source, row)));
        }
        let files = ["01_a.sql", "02_b.sql", "03_c.sql"].map(|path| file(path, ""));
        assert_eq!(
            states(&files, &records),
            [Ok(State::Adoptable), Ok(State::Adoptable), Ok(State::Pending)],
            "{schema}"
        );
    }
}

#[test]
fn new_file_with_the_number_of_an_adopted_one_is_pending() {
    let files = [file("1_a.sql", "A"), file("1_b.sql", "B")];
    let records = [record(Source::Dbmate, &["1"]), record(Source::Coracle, &["1_a", &files[0].checksum()])];
    assert_eq!(states(&files, &records), [Ok(State::Applied), Ok(State::Pending)]);
}

#[test]
fn file_with_the_number_description_or_content_of_a_missing_one_is_a_rename() {
    let applied = file("1_a.sql", "A");
    let records = [record(Source::Coracle, &["1_a", &applied.checksum()])];
    for renamed in [file("1_b.sql", "B"), file("2_a.sql", "B"), file("2_b.sql", "A\n")] {
        assert!(matches!(states(&[renamed], &records)[..], [Err(MigrationError::Renamed { .. })]));
    }
    assert_eq!(states(&[applied, file("2_a.sql", "A")], &records), [Ok(State::Applied), Ok(State::Pending)]);
}

#[test]
fn ambiguous_sections_fail_only_a_pending_file() {
    let ambiguous = [file("1_a.sql", "A;\n-- Down\nB;")];
    assert!(matches!(states(&ambiguous, &[])[..], [Err(MigrationError::Sections { .. })]));

    let records = [record(Source::Coracle, &["1_a", &ambiguous[0].checksum()])];
    assert_eq!(states(&ambiguous, &records), [Ok(State::Applied)]);

    // The corrected file suits both databases.
    let corrected = [file("1_a.sql", "-- Up\nA;\n-- Down\nB;")];
    assert_eq!(states(&corrected, &[]), [Ok(State::Pending)]);
    assert_eq!(states(&corrected, &records), [Ok(State::Applied)]);
}

#[test]
fn checksums_of_other_tools_match_in_any_line_ending() {
    let bytes = "\u{feff}A\r\nB\r\n";
    let sha256 = hex::encode(Sha256::digest(bytes));
    let sha384 = hex::encode(Sha384::digest(bytes));
    for row in [
        record(Source::Drizzle, &["", &sha256]),
        record(Source::Prisma, &["1_a", &sha256]),
        record(Source::Sqlx, &["1", &sha384]),
    ] {
        let records = [row];
        let files = [file("1_a.sql", "A\nB"), file("2_b.sql", "C")];
        assert_eq!(states(&files, &records), [Ok(State::Adoptable), Ok(State::Pending)]);

        let edited = states(&[file("1_a.sql", "A")], &records);
        assert!(matches!(edited[..], [Err(MigrationError::EditedBeforeImport { .. })]), "{records:?}");
    }
}

#[test]
fn only_generated_labels_are_copies() {
    let first = copy_label("default", 3, None);
    let second = copy_label("default", 3, Some(&first));
    assert!(first != second && is_copy_label("default", &first) && is_copy_label("default", &second));
    for label in ["default", "default.before-migration-03", "default.before-migration-x", "a.before-migration-3"] {
        assert!(!is_copy_label("default", label), "{label}");
    }
}
