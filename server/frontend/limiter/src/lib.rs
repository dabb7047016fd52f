//! Limits for each client and prefix, and fair shares of a busy server.
//!
//! Owns: the file of `--cairn-limits-file`, the account of each client and prefix, and the order in which calls wait.
//!
//! ```text
//!  call ──> rates ──────────> concurrency ──> fair share ──> stored bytes ──> runs ──> Permit::finish
//!           requests, bytes   semaphores      seats          refused at once           settles the bytes
//!           └───────────── waits, for `maxWaitSeconds` in total ─┘
//! ```
//!
//! A call above a rate waits instead of failing, because etcd's clients do not retry a refused call. All counts are those
//! of one member, and none of them is replicated.
//!
//! Must never know: gRPC, the store, or how a caller proved its name.
//!
//! Start reading in `rules.rs`, then `admission.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod account;
mod admission;
mod bucket;
mod leases;
mod rules;
mod shares;
mod stored;

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::RwLock;

use self::{account::StorageLimit, shares::Shares};
pub use self::{
    account::{Account, Held, Subject, Usage},
    admission::{Demand, Permit, Reason, Refusal},
    leases::Leases,
    rules::{Error, Rule, Rules},
    stored::{Count, Growth, Stored},
};

/// Maximum number of accounts of users, and of addresses. Further clients of that kind share one account.
pub const MAX_ACCOUNTS: usize = 10_000;
/// The account of a client is dropped after this time without a call, a watch or a lease.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The limits of one member.
#[derive(Default)]
pub struct Limiter {
    accounts: RwLock<Accounts>,
    shares: Arc<Shares>,
    stored: Arc<Stored>,
    leases: Leases,
}

#[derive(Default)]
struct Accounts {
    rules: Rules,
    /// Separate, so that many addresses cannot take the place of users.
    users: HashMap<Subject, Arc<Account>>,
    addresses: HashMap<Subject, Arc<Account>>,
    /// In the order of their names, which is the order in which a call takes their permits.
    prefixes: Vec<Arc<Account>>,
}

impl Accounts {
    fn of_kind(&self, subject: &Subject) -> &HashMap<Subject, Arc<Account>> {
        match subject {
            Subject::User(_) => &self.users,
            _ => &self.addresses,
        }
    }

    /// The account of a client, or the shared one if there is no space for its own.
    fn find(&self, subject: &Subject) -> Option<&Arc<Account>> {
        let accounts = self.of_kind(subject);
        let shared = || self.addresses.get(&Subject::Others);
        accounts
            .get(subject)
            .or_else(|| shared().filter(|_| accounts.len() >= MAX_ACCOUNTS))
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.users
            .values()
            .chain(self.addresses.values())
            .chain(&self.prefixes)
    }
}

impl Limiter {
    /// Replaces the rules. Accounts keep what they have used, and nothing that is held is taken away.
    pub fn set_rules(&self, rules: Rules) {
        let mut accounts = self.accounts.write();
        let subjects = rules.prefix_subjects();
        let prefixes = subjects.into_iter().map(|subject| {
            accounts
                .prefixes
                .iter()
                .find(|account| *account.subject() == subject)
                .map_or_else(|| Account::new(subject), Arc::clone)
        });
        accounts.prefixes = prefixes.collect();
        self.shares.set_seats(rules.seats());
        accounts.rules = rules;
        for account in accounts.all() {
            self.apply_rule(&accounts.rules, account);
        }
    }

    fn apply_rule(&self, rules: &Rules, account: &Account) {
        let rule = rules.rule_for(account.subject());
        let storage_limit =
            rule.stored_limit(account.subject())
                .map(|(prefix, bytes)| StorageLimit {
                    prefix: self.stored.track_prefix(&prefix),
                    bytes,
                });
        account.set_rule(rule, storage_limit);
    }

    /// The account of a client. It is created with the client's first call.
    pub fn client(&self, subject: Subject) -> Arc<Account> {
        if let Some(account) = self.accounts.read().find(&subject) {
            return Arc::clone(account);
        }
        let mut accounts = self.accounts.write();
        if let Some(account) = accounts.find(&subject) {
            return Arc::clone(account);
        }
        let is_full = accounts.of_kind(&subject).len() >= MAX_ACCOUNTS;
        let subject = if is_full { Subject::Others } else { subject };
        let account = Account::new(subject.clone());
        self.apply_rule(&accounts.rules, &account);
        match subject {
            Subject::User(_) => accounts.users.insert(subject, Arc::clone(&account)),
            _ => accounts.addresses.insert(subject, Arc::clone(&account)),
        };
        account
    }

    /// The accounts of the prefixes for which `is_used` holds.
    pub fn prefixes(&self, is_used: impl Fn(&[u8]) -> bool) -> Vec<Arc<Account>> {
        let accounts = self.accounts.read();
        let used = accounts.prefixes.iter().filter(|account| {
            matches!(account.subject(), Subject::Prefix(prefix) if is_used(prefix.as_bytes()))
        });
        used.cloned().collect()
    }

    /// The bytes under the prefixes that have a limit.
    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    /// The leases that were granted through this member.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Drops the accounts of idle clients, and stops counting the keys that no account limits.
    pub fn drop_idle(&self) {
        let mut accounts = self.accounts.write();
        // Calls, streams, watches and leases hold a reference.
        let is_used = |_: &Subject, account: &mut Arc<Account>| {
            Arc::strong_count(account) > 1 || account.idle_for() < IDLE_TIMEOUT
        };
        accounts.users.retain(is_used);
        accounts.addresses.retain(is_used);
        drop(accounts);
        self.stored.drop_unused();
    }

    /// What each account uses: prefixes first, then the clients with the most requests.
    pub fn usage(&self) -> Vec<Usage> {
        let accounts: Vec<_> = self.accounts.read().all().cloned().collect();
        let mut usage: Vec<Usage> = accounts
            .iter()
            .map(|account| account.usage(&self.stored))
            .collect();
        usage.sort_by_cached_key(|usage| {
            let is_client = !matches!(usage.subject, Subject::Prefix(_));
            (is_client, std::cmp::Reverse(usage.requests + usage.refused))
        });
        usage
    }
}
