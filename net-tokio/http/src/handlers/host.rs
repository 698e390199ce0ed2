//! `/v1/agent/host`: memory, CPUs, operating system and disk of the host. The field `Errors` lists
//! what could not be read. Sizes are in bytes.
//!
//! Many fields come from the files of Linux. On other systems, they are empty or 0.

use std::path::Path;

use quorate_host::{clock::since_epoch, fs, process, system};
use serde_json::{Value, json};

use crate::{
    call::Call,
    error::ApiError,
    handlers::agent::{go_arch, go_os},
    reply::Reply,
    state::ServerState,
};

/// The keys of `/proc/meminfo` to report. Their JSON names are in lower case, without underscores.
const MEMORY: &str = "Active Inactive Wired Laundry Buffers Cached Writeback Dirty WritebackTmp \
    Shmem Slab SReclaimable SUnreclaim PageTables SwapCached CommitLimit Committed_AS HighTotal \
    HighFree LowTotal LowFree SwapTotal SwapFree Mapped VmallocTotal VmallocUsed VmallocChunk \
    HugePages_Total HugePages_Free Hugepagesize";

/// `GET /v1/agent/host`.
pub(crate) async fn show(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    Ok(call.reply(&collect(server.config.data_dir.as_deref())))
}

fn collect(data_dir: Option<&Path>) -> Value {
    let mut errors = Vec::new();
    let mut needed = |path: &str| {
        fs::read_to_string(path)
            .map_err(|e| errors.push(format!("{path}: {e}")))
            .unwrap_or_default()
    };
    let (memory, cpus, uptime) = match system::resources() {
        Some(resources) => {
            let free = resources.available_memory;
            (memory([resources.memory, free, free], ""), Vec::new(), resources.uptime.as_secs())
        }
        None => (
            parse_meminfo(&needed("/proc/meminfo")),
            parse_cpuinfo(&needed("/proc/cpuinfo")),
            parse_uptime(&needed("/proc/uptime")),
        ),
    };
    let disk = data_dir
        .and_then(|dir| disk(dir).map_err(|e| errors.push(format!("{}: {e}", dir.display()))).ok());
    let now = since_epoch();
    json!({
        "Memory": memory,
        "CPU": cpus,
        "Host": host(now.as_secs(), uptime),
        "Disk": disk,
        "CollectionTime": u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
        "Errors": (!errors.is_empty()).then_some(errors),
    })
}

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

fn percent(used: u64, total: u64) -> f64 {
    if total == 0 { 0.0 } else { used as f64 * 100.0 / total as f64 }
}

/// The section `Host` of the reply. `uptime` is in seconds, and `now` in seconds since 1970.
fn host(now: u64, uptime: u64) -> Value {
    let [kernel_version, kernel_arch] = system::kernel_version();
    let is_process =
        |path: &Path| path.file_name().is_some_and(|name| number(&name.to_string_lossy()) > 0);
    let release = read("/etc/os-release");
    let platform = value(&release, "ID");
    let family = value(&release, "ID_LIKE");
    let signs = [("/.dockerenv", "docker"), ("/run/.containerenv", "podman"), ("/proc/xen", "xen")];
    let system = signs.into_iter().find(|(path, _)| fs::exists(path));
    let ids = ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"].map(read);
    json!({
        "hostname": process::host_name(),
        "uptime": uptime,
        "bootTime": now.saturating_sub(uptime),
        "os": go_os(std::env::consts::OS),
        "kernelVersion": kernel_version,
        "kernelArch": kernel_arch,
        "arch": go_arch(std::env::consts::ARCH),
        "procs": fs::read_dir("/proc").iter().flatten().filter(|path| is_process(path)).count(),
        "platform": platform,
        "platformFamily": family.split_whitespace().next().unwrap_or(platform),
        "platformVersion": value(&release, "VERSION_ID"),
        "virtualizationSystem": system.unwrap_or_default().1,
        "virtualizationRole": system.map_or("", |_| "guest"),
        "hostid": ids.iter().map(|id| id.trim()).find(|id| !id.is_empty()).unwrap_or_default(),
    })
}

fn disk(dir: &Path) -> std::io::Result<Value> {
    let space = fs::disk_space(dir)?;
    let used = space.total.saturating_sub(space.free);
    let mut disk = json!({
        "path": dir.display().to_string(),
        "total": space.total,
        "free": space.available,
        "used": used,
        "usedPercent": percent(used, used.saturating_add(space.available)),
    });
    if let Ok(dir) = std::path::absolute(dir) {
        let mounts = read("/proc/self/mounts");
        let mounts =
            mounts.lines().filter_map(|line| line.split(' ').nth(1).zip(line.split(' ').nth(2)));
        let nearest = mounts.filter(|(at, _)| dir.starts_with(at)).max_by_key(|(at, _)| at.len());
        disk["fstype"] = nearest.unwrap_or_default().1.into();
    }
    Ok(disk)
}

/// The value for `key` in `/proc/meminfo`, such as `MemTotal: 123 kB`. Converts kB to bytes.
fn size(meminfo: &str, key: &str) -> u64 {
    let size = value(meminfo, key);
    number(size).saturating_mul(if size.ends_with("kB") { 1024 } else { 1 })
}

fn memory([total, available, free]: [u64; 3], meminfo: &str) -> Value {
    let used = total.saturating_sub(available);
    let mut memory = json!({
        "total": total,
        "available": available,
        "used": used,
        "usedPercent": percent(used, total),
        "free": free,
    });
    for key in MEMORY.split(' ') {
        let name = key.replace("Shmem", "shared").replace('_', "").to_lowercase();
        memory[name] = size(meminfo, key).into();
    }
    memory
}

fn parse_meminfo(text: &str) -> Value {
    memory(["MemTotal", "MemAvailable", "MemFree"].map(|key| size(text, key)), text)
}

/// Parses `/proc/cpuinfo`, which has a block of `key : value` lines for each CPU.
fn parse_cpuinfo(text: &str) -> Vec<Value> {
    let blocks = text.split("\n\n").filter(|block| !value(block, "processor").is_empty());
    let cpus = blocks.map(|block| {
        let get = |key| value(block, key);
        let flags = get("flags").split_whitespace().chain(get("Features").split_whitespace());
        json!({
            "cpu": number(get("processor")),
            "vendorId": get("vendor_id"),
            "modelName": get("model name"),
            "mhz": get("cpu MHz").parse::<f64>().unwrap_or(0.0),
            "family": get("cpu family"),
            "model": get("model"),
            "physicalId": get("physical id"),
            "coreId": get("core id"),
            "microcode": get("microcode"),
            "stepping": number(get("stepping")),
            "cacheSize": number(get("cache size")),
            "flags": Vec::from_iter(flags),
            // Always 1, because each logical CPU has its own entry in the list.
            "cores": 1,
        })
    });
    cpus.collect()
}

/// Parses `/proc/uptime`, such as `12345.67 89.01`. Returns whole seconds.
fn parse_uptime(text: &str) -> u64 {
    text.split(['.', ' ']).next().and_then(|s| s.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_proc_are_parsed() {
        let memory = |text| {
            let all = parse_meminfo(text);
            json!([all["total"], all["available"], all["used"], all["usedPercent"], all["free"]])
        };
        let m = memory("MemTotal:  1000 kB\nMemFree: 100 kB\nMemAvailable:   250 kB\n");
        assert_eq!(m, json!([1_024_000, 256_000, 768_000, 75.0, 102_400]));
        assert_eq!(memory("MemTotal: x kB\nMemFree"), json!([0, 0, 0, 0.0, 0]));
        let cpus = parse_cpuinfo(
            "processor : 0\nvendor_id : V\nmodel name : M 1\ncpu MHz : 2.5\n\nprocessor: 1\n",
        );
        assert_eq!((cpus.len(), &cpus[1]["cpu"]), (2, &json!(1)));
        assert_eq!((&cpus[0]["vendorId"], &cpus[0]["modelName"]), (&json!("V"), &json!("M 1")));
        assert_eq!(parse_uptime("12345.67 8.9\n"), 12345);
        assert_eq!(parse_uptime(""), 0);
    }

    #[test]
    fn a_missing_directory_is_listed_in_errors() {
        let info = collect(Some(Path::new("/no/such/dir")));
        assert!(info["Disk"].is_null());
        let errors = info["Errors"].as_array().unwrap();
        assert!(errors.iter().any(|e| e.as_str().unwrap().starts_with("/no/such/dir: ")));
        let here = collect(Some(Path::new("/")));
        assert!(here["Disk"]["total"].as_u64().unwrap() > 0);
    }
}
