//! Faults that are not repaired. If a minority has them, clients must be served at healthy speed again in time, keep their
//! lease, and watch at healthy members. A leader with a slow network is the exception: it stays, as in etcd. If all members are slow, nothing may change.

use std::collections::BTreeSet;

use checker::Outcome;
use consensus::health::Reason;
use proto::etcdserverpb::{InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest};
use rand::{Rng, seq::SliceRandom};

use super::{CLIENT_COUNT, Event, MILLI, SECOND, Time, World};
use crate::{disk::Crash, network::Direction, node::Waiter};

/// From this time after the fault on, service must be healthy.
const RECOVERY_LIMIT: Time = 15 * SECOND;
const DURATION: Time = 20 * SECOND;
const HEALTHY_LATENCY: Time = 50 * MILLI;
/// Longer than the longest probation that earlier faults can have left.
const MAX_PROBATION: Time = 30 * SECOND;
const STEP: Time = 100 * MILLI;
/// A lease that no random request names.
const LEASE: i64 = 1000;
const LEASE_SECONDS: u64 = 5;

impl World {
    pub(super) fn is_draining(&self, id: u64) -> bool {
        let node = self.hosts.get(&id).and_then(|host| host.node.as_deref());
        self.has_lasting_faults && node.is_some_and(|node| node.monitor.verdict().is_draining)
    }

    /// Runs on a cluster that has recovered.
    pub(super) fn run_lasting_faults(&mut self) {
        let mut voters = self.serving_members();
        if voters.len() < 3 || voters.iter().any(|id| self.hosts[id].removed) {
            return;
        }
        self.has_lasting_faults = true;
        let deadline = self.now + MAX_PROBATION;
        while voters
            .iter()
            .any(|id| !self.node(*id).unwrap().monitor.report().is_well)
        {
            assert!(
                self.now < deadline,
                "a member stays unhealthy without a fault"
            );
            self.run_until(self.now + SECOND);
        }

        voters.shuffle(&mut self.rng);
        let healthy = voters[voters.len() - 1];
        let lease_grant = Some(LeaseGrantRequest {
            id: LEASE,
            ttl: LEASE_SECONDS as i64,
        });
        self.propose_at(
            healthy,
            InternalRaftRequest {
                lease_grant,
                ..Default::default()
            },
        );
        self.is_winding_down = false;
        for client in 0..CLIENT_COUNT {
            self.schedule_after(0, Event::BeginOperation(client));
        }
        self.run_until(self.now + SECOND);

        if self.rng.random_bool(0.15) {
            self.slow_down_all(&voters);
        } else {
            self.afflict_minority(&voters);
        }
        let has_lease = self
            .node(healthy)
            .unwrap()
            .with_leases(|leases| leases.contains(LEASE));
        assert!(has_lease, "a renewed lease is lost");
        let lease_revoke = Some(LeaseRevokeRequest { id: LEASE });
        self.propose_at(
            healthy,
            InternalRaftRequest {
                lease_revoke,
                ..Default::default()
            },
        );
    }

    fn propose_at(&mut self, id: u64, request: InternalRaftRequest) {
        let member_now = self.clock(id);
        self.node(id)
            .unwrap()
            .propose(request, Waiter::Admin, member_now);
    }

    fn slow_down_all(&mut self, voters: &[u64]) {
        let latency = self.rng.random_range(50 * MILLI..3 * SECOND);
        self.hosts
            .values_mut()
            .for_each(|host| host.max_disk_latency = latency);
        *self
            .report
            .faults
            .entry("lasting slow disks of all")
            .or_default() += 1;
        let terms = self.checks.leaders.len();
        let drained = self.run_with_lease(voters);
        assert!(
            drained.is_empty() && self.checks.leaders.len() == terms,
            "all take {latency} ns, but {drained:?} left"
        );
    }

    fn afflict_minority(&mut self, voters: &[u64]) {
        let faulty = &voters[..self.rng.random_range(1..=(voters.len() - 1) / 2)];
        let faults: Vec<_> = faulty
            .iter()
            .map(|id| (*id, self.inject_lasting_fault(*id)))
            .collect();
        let began = self.now;
        let drained = self.run_with_lease(voters);

        assert!(
            drained.iter().all(|id| faulty.contains(id)),
            "{faults:?}: {drained:?} left"
        );
        for (id, name) in &faults {
            *self.report.faults.entry(name).or_default() += 1;
            self.schedule_after(0, Event::Start(*id));
        }
        if self.has_slow_leader() {
            return;
        }

        let judged = began + RECOVERY_LIMIT..self.now - HEALTHY_LATENCY;
        let operations: Vec<_> = self
            .clients
            .operations
            .iter()
            .filter(|operation| judged.contains(&operation.start))
            .collect();
        assert!(!operations.is_empty(), "{faults:?}: no member serves");
        for operation in operations {
            let is_fast = operation
                .end
                .is_some_and(|end| end - operation.start <= HEALTHY_LATENCY);
            assert!(
                is_fast && operation.outcome != Outcome::Unknown,
                "{faults:?}: {operation:?}"
            );
        }
        for (id, _) in self
            .watch_clients
            .iter()
            .filter_map(|client| client.member())
        {
            assert!(!faulty.contains(&id), "{faults:?}: a watch stays at {id}");
        }
    }

    fn has_slow_leader(&self) -> bool {
        let slow_members = self.network.slow_members.keys();
        slow_members
            .filter_map(|id| self.hosts[id].node.as_ref())
            .any(|node| node.is_leader)
    }

    fn inject_lasting_fault(&mut self, id: u64) -> &'static str {
        let others: Vec<u64> = self
            .hosts
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        let host = self.hosts.get_mut(&id).unwrap();
        match self.rng.random_range(0..7) {
            0 => {
                host.max_disk_latency = self.rng.random_range(300 * MILLI..3 * SECOND);
                "lasting slow disk"
            }
            1 => {
                host.disk_hung_until = self.now + DURATION;
                "lasting hung disk"
            }
            2 => {
                host.max_apply_delay = self.rng.random_range(SECOND..DURATION);
                "lasting slow apply"
            }
            3 => {
                self.network.isolate(id, &others, Direction::Both);
                "lasting partition"
            }
            4 => {
                self.network
                    .isolate(id, &others, Direction::one_way(self.rng.random()));
                "lasting one-way links"
            }
            5 => {
                self.network
                    .slow_members
                    .insert(id, self.rng.random_range(250 * MILLI..SECOND));
                "lasting slow network"
            }
            _ => {
                self.stop_member(id, Crash::Kill);
                "lasting crash"
            }
        }
    }

    /// Runs for [`DURATION`], and renews the lease at the first voter that serves. Returns the members that drained.
    fn run_with_lease(&mut self, voters: &[u64]) -> BTreeSet<u64> {
        let mut drained = BTreeSet::new();
        let (end, mut renewal_due) = (self.now + DURATION, self.now);
        // A slow leader's first answer can take so long that a follower must take the leader for lost.
        let (has_slow_leader, mut misled) = (self.has_slow_leader(), BTreeSet::new());
        while self.now < end {
            self.run_until(self.now + STEP);
            for id in voters {
                if !self.is_draining(*id) {
                    assert!(!drained.contains(id), "member {id} flaps");
                    misled.remove(id);
                    continue;
                }
                let reason = self.node(*id).unwrap().monitor.verdict().reason;
                if has_slow_leader && reason == Some(Reason::NoLeader) {
                    misled.insert(*id);
                }
                if !misled.contains(id) {
                    drained.insert(*id);
                }
            }
            let serving = self.serving_members();
            let member = voters.iter().find(|id| serving.contains(id));
            if self.now >= renewal_due && member.is_some_and(|member| self.renew_through(*member)) {
                renewal_due = self.now + LEASE_SECONDS * SECOND / 3;
            }
        }
        drained
    }

    fn renew_through(&mut self, member: u64) -> bool {
        let leader = self.node(member).unwrap().driver.status().leader;
        if self.node(leader).is_none() || !self.network.connects(member, leader) {
            return false;
        }
        let leader_now = self.clock(leader);
        self.node(leader)
            .unwrap()
            .renew_lease(LEASE, leader_now, leader_now)
    }
}
