//! Reads whole databases from a replica that no longer changes, such as that of a snapshot.
//!
//! The replica can be from the middle of a large commit. Its pages are then partly those of the new version, so the reader
//! applies the rest of the journal, as the next leader would.

use std::collections::BTreeMap;

use guest_data::{Replica, decode};
use sqlite_proto::{PAGE_BYTES, Pages, page_count};
use storage::StoreError;

use crate::{
    layout::{HEADS, HeadRecord, JOURNALS, Journal, Keys},
    read,
};

/// Returns the names and sizes of the databases of the namespace with this UID.
pub fn databases(replica: &Replica, uid: &str) -> Result<BTreeMap<String, u64>, StoreError> {
    let start = format!("{uid}/");
    let heads = read::records::<HeadRecord>(replica, HEADS, &start)?;
    let mut sizes: BTreeMap<_, _> = heads.into_iter().map(|(keys, head)| (keys.database, head.size)).collect();

    for (keys, journal) in read::records::<Journal>(replica, JOURNALS, &start)? {
        if journal.is_committed {
            sizes.insert(keys.database, journal.size);
        }
    }
    sizes.retain(|_, size| *size > 0);
    Ok(sizes)
}

/// Calls `write` with the offset and the content of each page of a database. A later call for an offset replaces an earlier one.
pub fn export<E: From<StoreError>>(
    replica: &Replica,
    uid: &str,
    database: &str,
    mut write: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let keys = Keys { uid: uid.to_owned(), database: database.to_owned() };
    let journal = read::journal(replica, &keys)?.filter(|journal| journal.is_committed);
    let head = read::head(replica, &keys)?;
    let size = journal.as_ref().map_or(head.record.size, |journal| journal.size);

    let mut write_page = |number: u32, data: &[u8]| {
        // If SQLite's pages are smaller than those of the store, the last one is padded.
        let offset = u64::from(number) * PAGE_BYTES as u64;
        let length = size.saturating_sub(offset).min(data.len() as u64);
        write(offset, &data[..length as usize])
    };

    for number in 0..page_count(size) {
        match replica.get(&keys.page(number))? {
            Some(data) => write_page(number, &data)?,
            // The journal has the pages that extend the file.
            None if journal.is_some() => {}
            None => {
                let message = format!("page {number} is missing");
                return Err(StoreError::Corrupt { file: format!("the database {database}"), message }.into());
            }
        }
    }

    for key in (0..journal.map_or(0, |journal| journal.parts)).map(|part| keys.part(part)) {
        // A part is deleted once its pages are in place.
        let Some(value) = replica.get(&key)? else { continue };
        for page in decode::<Pages>(&key, value)?.pages {
            write_page(page.number, &page.data)?;
        }
    }
    Ok(())
}
