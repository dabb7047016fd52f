//! The control groups of a Kubernetes instance. It has one group in each cgroup hierarchy, with a child group for each
//! node.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::k8s::{layout::node_name, process};

/// The controllers that kubelet needs in a node's group with cgroup v2.
const CONTROLLERS: [&str; 6] = ["cpu", "cpuset", "hugetlb", "io", "memory", "pids"];
/// Timeout for the last processes of a control group to exit.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(20);

/// A mounted cgroup hierarchy.
struct Hierarchy {
    path: PathBuf,
    /// Whether this is the single hierarchy of cgroup v2.
    is_unified: bool,
}

/// Lists the cgroup hierarchies that are mounted on this machine.
fn hierarchies() -> Result<Vec<Hierarchy>> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let found: Vec<Hierarchy> = mounts
        .lines()
        .filter_map(|line| {
            // Each line begins with the device, the mount point and the type of the file system.
            let fields: Vec<&str> = line.split(' ').collect();
            let path = fields.get(1)?;
            let fs_type = fields.get(2)?;
            matches!(*fs_type, "cgroup" | "cgroup2").then(|| Hierarchy {
                path: PathBuf::from(path),
                is_unified: *fs_type == "cgroup2",
            })
        })
        .collect();
    ensure!(
        !found.is_empty(),
        "no control groups are mounted below /sys/fs/cgroup; kubelet needs them"
    );
    Ok(found)
}

/// Makes the groups of a Kubernetes instance and its nodes.
pub fn create(group_name: &str, node_count: usize) -> Result<()> {
    for hierarchy in hierarchies()? {
        let instance_group = hierarchy.path.join(group_name);
        create_group(&hierarchy, &instance_group)?;
        for number in 1..=node_count {
            create_group(&hierarchy, &instance_group.join(node_name(number)))?;
        }
    }
    Ok(())
}

fn create_group(hierarchy: &Hierarchy, group: &Path) -> Result<()> {
    let parent = group.parent().context("a group has a parent")?;
    if hierarchy.is_unified {
        enable_controllers(parent)?;
    }

    match fs::create_dir(group) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(error).with_context(|| {
                format!(
                    "no control group {}; are control groups read-only here?",
                    group.display()
                )
            });
        }
        _ => {}
    }

    // With cgroup v1, a group accepts no process until it has CPUs and memory nodes, so copy those of its parent.
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if !hierarchy.is_unified && group.join(file).exists() {
            fs::write(group.join(file), fs::read(parent.join(file))?)?;
        }
    }
    Ok(())
}

/// Enables the controllers of a cgroup v2 group for its children.
fn enable_controllers(group: &Path) -> Result<()> {
    let available = fs::read_to_string(group.join("cgroup.controllers"))?;
    for controller in CONTROLLERS {
        if available.split_whitespace().any(|name| name == controller) {
            let file = group.join("cgroup.subtree_control");
            fs::write(&file, format!("+{controller}"))
                .with_context(|| format!("could not enable {controller} in {}", file.display()))?;
        }
    }
    Ok(())
}

/// Removes the groups of a Kubernetes instance whose processes have ended.
pub fn remove(group_name: &str) -> Result<()> {
    for hierarchy in hierarchies()? {
        let group = hierarchy.path.join(group_name);
        process::wait_for(
            &format!("{} to be empty", group.display()),
            EMPTY_TIMEOUT,
            || {
                let is_removed = remove_tree(&group) || !group.exists();
                Ok(is_removed.then_some(()))
            },
        )?;
    }
    Ok(())
}

/// Removes a group and its descendants, and returns whether that succeeded. Only the folders need to be removed: the
/// kernel removes a group's files with it.
fn remove_tree(group: &Path) -> bool {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_tree(&entry.path());
        }
    }
    fs::remove_dir(group).is_ok()
}

/// Removes the groups that killed supervisors left behind.
pub fn remove_orphaned() -> Result<()> {
    for hierarchy in hierarchies()? {
        for entry in fs::read_dir(&hierarchy.path)?.flatten() {
            let name = entry.file_name();
            let Some((pid, start_time)) = name.to_str().and_then(parse_group_name) else {
                continue;
            };
            let is_supervisor_alive = process::start_time(pid) == Some(start_time);
            if !is_supervisor_alive {
                // Best effort: a group that still has processes belongs to another container that shares this
                // hierarchy.
                remove_tree(&entry.path());
            }
        }
    }
    Ok(())
}

/// Parses the supervisor's PID and start time from a group's name.
fn parse_group_name(name: &str) -> Option<(u32, u64)> {
    let (pid, start_time) = name.strip_prefix("cairn-")?.split_once('-')?;
    Some((pid.parse().ok()?, start_time.parse().ok()?))
}

/// The folders of a Kubernetes instance's groups.
pub fn groups(group_name: &str) -> Result<Vec<PathBuf>> {
    let hierarchies = hierarchies()?.into_iter();
    Ok(hierarchies
        .map(|hierarchy| hierarchy.path.join(group_name))
        .collect())
}
