//! What an operator finds in the directory of scheduled snapshots.

use std::{path::Path, time::Duration};

use store::archive;

use crate::{
    cluster::{SNAPSHOT_DIR, SNAPSHOT_INTERVAL, SNAPSHOTS_RETAINED},
    lock,
    process::Machine,
};

/// A scheduled snapshot whose file is intact.
pub(crate) struct SavedSnapshot {
    index: u64,
    /// The age of the file. `None` if the clock has stepped back to before it was written.
    age: Option<Duration>,
    pub(crate) content: Vec<u8>,
}

/// The snapshots on a host, the newest one last. Fails if one of them is corrupt.
pub(crate) fn saved(machine: &Machine) -> Result<Vec<SavedSnapshot>, String> {
    let mut disk = lock(&machine.disk);
    let mut all = Vec::new();
    let paths = disk.read_dir(Path::new(SNAPSHOT_DIR)).unwrap_or_default();
    for path in paths.iter().filter(|path| path.extension().is_some_and(|e| e == "snap")) {
        let inode = disk.open(path, None).ok().flatten().expect("it was listed");
        let file = disk.stat(Some(inode));
        let mut content = vec![0; file.len as usize];
        disk.read(inode, &mut content, 0);
        let index = archive::unpack(&content[..], |_, _| true);
        let index = index.map_err(|e| format!("{}: {e}", path.display()))?;
        let age = file.modified.and_then(|at| machine.now().duration_since(at).ok());
        all.push(SavedSnapshot { index, age, content });
    }
    all.sort_by_key(|snapshot| snapshot.index);
    Ok(all)
}

/// Checks that a server has a recent snapshot, and no more snapshots than `retain` allows.
pub(crate) fn are_current(machine: &Machine) -> Result<(), String> {
    let ages: Vec<_> = saved(machine)?.iter().map(|snapshot| snapshot.age).collect();
    let is_recent = ages.iter().flatten().any(|age| *age <= 2 * SNAPSHOT_INTERVAL);
    if !is_recent || ages.len() > SNAPSHOTS_RETAINED {
        return Err(format!("its snapshots have the ages {ages:?}"));
    }
    Ok(())
}
