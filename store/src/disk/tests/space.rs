//! Tests of the disk space that a server's file reserves and frees.

use std::{collections::BTreeSet, sync::Mutex};

use redb::ReadableTableMetadata;

use super::*;

const PAGE_BYTES: u64 = 4096;

/// A file in memory. As on a disk, a page takes space only once it is written.
#[derive(Clone, Debug, Default)]
struct Sparse(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    bytes: Vec<u8>,
    pages: BTreeSet<u64>,
    is_full: bool,
}

impl Blocks for Sparse {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().unwrap().bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        out.copy_from_slice(&self.0.lock().unwrap().bytes[offset as usize..][..out.len()]);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        self.set_len(end.max(self.size()?))?;
        let mut file = self.0.lock().unwrap();
        let pages = offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES);
        if file.is_full && !pages.clone().all(|page| file.pages.contains(&page)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.pages.extend(pages);
        file.bytes[offset as usize..end as usize].copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.lock().unwrap().bytes.resize(len as usize, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

fn disk_with(image: &Image) -> (Sparse, Disk) {
    let file = Sparse::default();
    let shared = file.clone();
    let mut disk = Disk::with(move || Box::new(shared.clone())).unwrap();
    disk.write(&[image.to_write()]).unwrap();
    (file, disk)
}

fn append(first: u64, count: u64) -> Write {
    Write { entries: entries(first, count, 1, 40), ..Write::default() }
}

#[test]
fn the_wal_has_its_space_when_the_disk_is_full() {
    let (file, mut disk) = disk_with(&image());
    file.0.lock().unwrap().is_full = true;
    disk.write(&[append(2, 3)]).unwrap();
    assert_eq!(disk.load().unwrap().unwrap().entries.len(), 3);
}

#[test]
fn a_server_that_begins_anew_keeps_no_entry_and_no_snapshot() {
    let mut model = image();
    model.apply(&append(2, 3));
    let (_, mut disk) = disk_with(&model);
    let empty = Image::empty(model.identity.node, model.identity.log_id, 8);
    disk.write(&[empty.to_write()]).unwrap();
    model.apply(&empty.to_write());
    assert_eq!(model, empty);
    assert_eq!(disk.load().unwrap(), Some(empty));
    let txn = disk.parts().unwrap().db.begin_read().unwrap();
    assert!(txn.open_table(SNAPSHOT).unwrap().is_empty().unwrap());
}

#[test]
fn a_small_snapshot_of_the_leader_replaces_all_parts_of_a_large_one() {
    let mut large = image();
    let small = image();
    large.snapshot.as_mut().unwrap().1.apply(1, set("a", vec![1; PART_BYTES]));
    let (_, mut disk) = disk_with(&large);
    disk.write(&[Write { snapshot: small.snapshot.clone(), ..Write::default() }]).unwrap();
    assert_eq!(disk.load().unwrap(), Some(small));
}

#[test]
fn the_wal_joins_only_writes_that_continue_the_log() {
    let (file, mut disk) = disk_with(&image());
    let clearing = Write { clears_log: true, ..append(9, 1) };
    for write in [append(2, 1), append(3, 2), clearing.clone()] {
        disk.write(&[write]).unwrap();
    }
    let open = disk.parts().unwrap().wal.as_ref().unwrap();
    let bytes = wal::read(&file, Some(open)).unwrap();
    assert_eq!(Records { number: open.number, rest: &bytes }.joined(), [append(2, 3), clearing]);
}

#[test]
fn all_of_the_wals_space_is_read_only_if_a_record_may_be_far_behind() {
    // A small record, a large one that ends with zeros, and the rest of a record far behind.
    for (offset, number, is_whole) in [(0, 100_u32, false), (0, 200_000, true), (900_000, 1, true)]
    {
        let file = Sparse::default();
        file.set_len(wal::BYTES).unwrap();
        file.write(offset, &number.to_le_bytes()).unwrap();
        let bytes = wal::read(&file, None).unwrap();
        assert_eq!(bytes.len() as u64 == wal::BYTES, is_whole, "{number}");
    }
}
