//! The fields of `/v1/agent/host` that come from the files of Linux. On other systems, they are
//! empty or 0.

use std::path::Path;

use quorate_host::fs;
use serde_json::Value;

/// Lines of `/proc/meminfo`. Their fields are in lower case, without underscores.
const MEMORY: &str = "Active Inactive Wired Laundry Buffers Cached Writeback Dirty WritebackTmp \
    Shmem Slab SReclaimable SUnreclaim PageTables SwapCached CommitLimit Committed_AS HighTotal \
    HighFree LowTotal LowFree SwapTotal SwapFree Mapped VmallocTotal VmallocUsed VmallocChunk \
    HugePages_Total HugePages_Free Hugepagesize";
/// Fields of a CPU, with their lines in `/proc/cpuinfo`.
const CPU: [(&str, &str); 5] = [
    ("family", "cpu family"),
    ("model", "model"),
    ("physicalId", "physical id"),
    ("coreId", "core id"),
    ("microcode", "microcode"),
];

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The value in a line such as `key : value` or `KEY="value"`.
fn value<'a>(text: &'a str, key: &str) -> &'a str {
    let mut pairs = text.lines().filter_map(|line| line.split_once([':', '=']));
    pairs.find(|(name, _)| name.trim() == key).map_or("", |(_, v)| v.trim().trim_matches('"'))
}

fn number(text: &str) -> u64 {
    text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Completes a reply.
pub(super) fn add(info: &mut Value) {
    let memory = read("/proc/meminfo");
    for key in MEMORY.split(' ') {
        let (name, size) = (key.replace("Shmem", "shared").replace('_', ""), value(&memory, key));
        let unit = if size.ends_with("kB") { 1024 } else { 1 };
        info["Memory"][name.to_lowercase()] = number(size).saturating_mul(unit).into();
    }
    let cpus = info["CPU"].as_array_mut().into_iter().flatten();
    for (cpu, text) in cpus.zip(read("/proc/cpuinfo").split("\n\n")) {
        CPU.iter().for_each(|(name, key)| cpu[*name] = value(text, key).into());
        cpu["stepping"] = number(value(text, "stepping")).into();
        cpu["cacheSize"] = number(value(text, "cache size")).into();
        cpu["flags"] = ["flags", "Features"]
            .iter()
            .flat_map(|key| value(text, key).split_whitespace())
            .collect();
        // Each element is one logical CPU.
        cpu["cores"] = 1.into();
    }
    add_system(&mut info["Host"]);
    if let Some(dir) = info["Disk"]["path"].as_str().and_then(|dir| std::path::absolute(dir).ok()) {
        let mounts = read("/proc/self/mounts");
        let mounts =
            mounts.lines().filter_map(|line| line.split(' ').nth(1).zip(line.split(' ').nth(2)));
        let nearest = mounts.filter(|(at, _)| dir.starts_with(at)).max_by_key(|(at, _)| at.len());
        info["Disk"]["fstype"] = nearest.unwrap_or_default().1.into();
    }
}

fn add_system(host: &mut Value) {
    let is_process =
        |path: &Path| path.file_name().is_some_and(|name| number(&name.to_string_lossy()) > 0);
    host["procs"] =
        fs::read_dir("/proc").iter().flatten().filter(|path| is_process(path)).count().into();
    let release = read("/etc/os-release");
    let (platform, family) = (value(&release, "ID"), value(&release, "ID_LIKE"));
    host["platform"] = platform.into();
    host["platformFamily"] = family.split_whitespace().next().unwrap_or(platform).into();
    host["platformVersion"] = value(&release, "VERSION_ID").into();
    let signs = [("/.dockerenv", "docker"), ("/run/.containerenv", "podman"), ("/proc/xen", "xen")];
    let system = signs.into_iter().find(|(path, _)| fs::exists(path));
    host["virtualizationSystem"] = system.unwrap_or_default().1.into();
    host["virtualizationRole"] = system.map_or("", |_| "guest").into();
    let ids = ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"].map(read);
    host["hostid"] =
        ids.iter().map(|id| id.trim()).find(|id| !id.is_empty()).unwrap_or_default().into();
}
