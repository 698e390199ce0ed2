//! Gives back memory that a process has needed only for its start.

/// Lets the kernel take the code of this program out of the process. What is used again comes back
/// by itself. Most of what has read the flags and settings never is.
pub fn release_code() {
    #[cfg(target_os = "linux")]
    for (start, end) in unchanged(&std::fs::read_to_string("/proc/self/smaps").unwrap_or_default())
    {
        let address = std::ptr::with_exposed_provenance_mut(start);
        // SAFETY: these pages have the content of a file and cannot be written, so they are the
        // same when the kernel brings them back.
        unsafe { nix::libc::madvise(address, end - start, nix::libc::MADV_DONTNEED) };
    }
}

/// The beginnings and ends of the mappings of files that nobody has written, or can write.
#[cfg(target_os = "linux")]
fn unchanged(smaps: &str) -> Vec<(usize, usize)> {
    let (mut all, mut current) = (Vec::new(), None);
    for line in smaps.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [range, rights, _, _, inode, ..] if range.contains('-') => {
                let number = |text| usize::from_str_radix(text, 16).ok();
                let both = range.split_once('-').and_then(|(a, b)| number(a).zip(number(b)));
                current = both.filter(|_| matches!(rights, "r--p" | "r-xp") && inode != "0");
            }
            // The loader has written the others before it has protected them.
            ["Anonymous:" | "Swap:", size, _] if size != "0" => current = None,
            ["VmFlags:", ..] => all.extend(current.take()),
            _ => {}
        }
    }
    all
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_file_has_is_released() {
        let mapping = |head: &str, written: u32, swapped: u32| {
            format!(
                "{head}\nAnonymous: {written} kB\nSwap: {swapped} kB\nVmFlags: rd mr mw me ex\n"
            )
        };
        let smaps = [
            mapping("10-20 r-xp 0 fd:00 7 /usr/bin/quorate", 0, 0),
            mapping("20-30 r--p 0 fd:00 7 /usr/bin/quorate", 4, 0),
            mapping("30-40 r--p 0 fd:00 7 /usr/bin/quorate", 0, 4),
            mapping("40-50 rw-p 0 fd:00 7 /usr/bin/quorate", 0, 0),
            mapping("50-60 r-xp 0 00:00 0 [vdso]", 0, 0),
        ];
        assert_eq!(unchanged(&smaps.concat()), [(0x10, 0x20)]);
    }
}
