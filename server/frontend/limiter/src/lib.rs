//! Limits for each client and prefix, and fair shares of a busy server.
//!
//! Owns: the file of `--cairn-limits-file`, the account of each client and prefix, and how many seats a call takes.
//!
//! ```text
//!  call ──> rates ──────────> concurrency ──> fair share ──> stored bytes ──> runs ──> Permit::finish
//!           requests, bytes   semaphores      seats          refused at once           settles the bytes
//!           └───────────── waits, for `maxWaitSeconds` in total ─┘
//! ```
//!
//! A call above a rate limit waits instead of failing, because etcd's clients do not retry a refused call. Each member
//! keeps its own counts, which are not replicated.
//!
//! Must never know: gRPC, the store, or how a caller proved its name.
//!
//! Start reading in `rules.rs`, then `admission.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod account;
mod admission;
mod bucket;
mod history;
mod leases;
mod rules;

mod stored;

use std::{collections::HashMap, sync::Arc, time::Duration};

use budget::Seats;
use parking_lot::RwLock;

use self::account::StorageLimit;
pub use self::{
    account::{Account, LimitSlot, Subject, Usage},
    admission::{AdmissionRequest, Permit, Reason, Refusal},
    history::Room,
    leases::Leases,
    rules::{Error, Rule, Rules},
    stored::{AddedBytesFn, PendingScan, StorageUsage},
};

/// Maximum number of accounts, for users and for addresses separately. Further clients share one account.
pub const MAX_ACCOUNTS: usize = 10_000;
/// The account of a client is dropped after this time without a call, a watch or a lease.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The limits of one member.
#[derive(Default)]
pub struct Limiter {
    accounts: RwLock<Accounts>,

    storage_usage: Arc<StorageUsage>,
    /// The prefixes of all users, also of those without an account.
    user_prefixes: RwLock<Vec<stored::TrackedPrefix>>,
    leases: Leases,
}

#[derive(Default)]
struct Accounts {
    rules: Rules,
    /// `None` while fair shares are off.
    seats: Option<Arc<Seats>>,
    /// Users and addresses have separate maps, so that a flood of addresses cannot displace users.
    users: HashMap<Subject, Arc<Account>>,
    addresses: HashMap<Subject, Arc<Account>>,
    /// Sorted by prefix. All calls take the permits of prefixes in this order, which prevents deadlocks.
    prefixes: Vec<Arc<Account>>,
}

impl Accounts {
    /// The map that holds the accounts of this kind of client.
    fn map_for(&self, subject: &Subject) -> &HashMap<Subject, Arc<Account>> {
        match subject {
            Subject::User(_) => &self.users,
            _ => &self.addresses,
        }
    }

    /// The existing account of a client. If the client has none and its map is full, the shared account `Others`.
    fn find(&self, subject: &Subject) -> Option<&Arc<Account>> {
        let accounts = self.map_for(subject);
        match accounts.get(subject) {
            None if accounts.len() >= MAX_ACCOUNTS => self.addresses.get(&Subject::Others),
            own_account => own_account,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.users
            .values()
            .chain(self.addresses.values())
            .chain(&self.prefixes)
    }
}

impl Limiter {
    /// Replaces the rules. Accounts keep their usage, and existing watchers and leases stay even above a new limit.
    pub fn set_rules(&self, rules: Rules) {
        let mut accounts = self.accounts.write();
        let subjects = rules.prefix_subjects();
        // A prefix that already has an account keeps it.
        let prefixes = subjects.into_iter().map(|subject| {
            accounts
                .prefixes
                .iter()
                .find(|account| *account.subject() == subject)
                .map_or_else(|| Account::new(subject), Arc::clone)
        });
        accounts.prefixes = prefixes.collect();
        // Running calls keep the seats that they have.
        if accounts.rules.seats() != rules.seats() {
            accounts.seats = rules.seats().map(|count| Arc::new(Seats::new(count)));
        }
        accounts.rules = rules;
        for account in accounts.all() {
            self.apply_rule(&accounts.rules, account);
        }
    }

    /// Gives an account the limits of its matching rule, and starts counting its stored bytes if they are limited.
    fn apply_rule(&self, rules: &Rules, account: &Account) {
        let rule = rules.rule_for(account.subject());
        let storage_limit = rule
            .storage_limit_for(account.subject())
            .map(|(prefix, bytes)| StorageLimit {
                prefix: self.storage_usage.track_prefix(&prefix),
                bytes,
            });
        account.set_rule(rule, storage_limit);
    }

    /// Counts the prefixes of these users before their first call. They may write through other members, and that history
    /// would be missed, or count for a prefix around all users.
    pub fn track_users<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let rules = self.accounts.read().rules.clone();
        let prefixes = names.take(MAX_ACCOUNTS).filter_map(|name| {
            let subject = Subject::User(name.into());
            let (prefix, _) = rules.rule_for(&subject).storage_limit_for(&subject)?;
            Some(self.storage_usage.track_prefix(&prefix))
        });
        *self.user_prefixes.write() = prefixes.collect();
    }

    /// The account of a client. It is created with the client's first call.
    pub fn client_account(&self, subject: Subject) -> Arc<Account> {
        if let Some(account) = self.accounts.read().find(&subject) {
            return Arc::clone(account);
        }
        // Look again under the write lock: another call may have created the account meanwhile.
        let mut accounts = self.accounts.write();
        if let Some(account) = accounts.find(&subject) {
            return Arc::clone(account);
        }
        let is_full = accounts.map_for(&subject).len() >= MAX_ACCOUNTS;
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
    pub fn prefix_accounts(&self, is_used: impl Fn(&[u8]) -> bool) -> Vec<Arc<Account>> {
        let accounts = self.accounts.read();
        let used = accounts.prefixes.iter().filter(|account| {
            matches!(account.subject(), Subject::Prefix(prefix) if is_used(prefix.as_bytes()))
        });
        used.cloned().collect()
    }

    /// The bytes under the prefixes that have a limit.
    pub fn storage_usage(&self) -> &StorageUsage {
        &self.storage_usage
    }

    /// The leases that were granted through this member.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Drops the accounts of idle clients, and stops tracking the size of prefixes that no longer have a limit.
    pub fn drop_idle(&self) {
        let mut accounts = self.accounts.write();
        // An account is in use while a call, a stream, a watcher or a lease holds a reference to it.
        let is_active = |_: &Subject, account: &mut Arc<Account>| {
            Arc::strong_count(account) > 1 || account.idle_for() < IDLE_TIMEOUT
        };
        accounts.users.retain(is_active);
        accounts.addresses.retain(is_active);
        drop(accounts);
        self.storage_usage.drop_unused();
    }

    /// What each account uses: prefixes first, then the clients with the most requests.
    pub fn usage(&self) -> Vec<Usage> {
        let accounts: Vec<_> = self.accounts.read().all().cloned().collect();
        let mut usage: Vec<Usage> = accounts
            .iter()
            .map(|account| account.usage(&self.storage_usage))
            .collect();
        usage.sort_by_cached_key(|usage| {
            let is_client = !matches!(usage.subject, Subject::Prefix(_));
            (is_client, std::cmp::Reverse(usage.requests + usage.refused))
        });
        usage
    }
}
