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
    assert!(matches!(sort(&mut [file("1_a.sql", ""), file("01_b.sql", "")]), Err(MigrationError::SameNumber(..))));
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
    assert!(is_copy_label("default", &copy_label("default", 3)));
    for label in ["default", "default.before-migration-03", "default.before-migration-x", "a.before-migration-3"] {
        assert!(!is_copy_label("default", label), "{label}");
    }
}
