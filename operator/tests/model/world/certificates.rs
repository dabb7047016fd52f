//! What pods have mounted of certificates, whom members believe, and the books of all CAs that there ever were.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use operator::{
    Error,
    names::{CLIENTS_TRUST, LEAKED_CA},
    pki::{
        Certificate, Port, Shown, Side, Trust,
        mint::{Minted, Order, mint},
        reach::Reach,
    },
};
use parking_lot::Mutex;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::model::NAME;

use super::{NAMESPACE, World};

/// What a pod has mounted of certificates.
#[derive(Clone, Debug, Default)]
pub struct Files {
    pub leaves: BTreeMap<Side, Certificate>,
    /// Names of the CAs that are believed.
    pub believed: BTreeMap<Side, BTreeSet<String>>,
    trust: Trust,
}

/// All CAs that were ever stored.
#[derive(Clone, Debug, Default)]
pub struct Books {
    /// Their names, by side.
    seen: BTreeSet<(Side, String)>,
    /// How many beyond the first of each side there may be, on each side.
    pub allowed: usize,
    /// Whether members may lose each other: all that says whom they believe was taken away.
    pub lawless: bool,
    /// What `ca.crt` in the Secret for clients has named: the CAs, and when another text took its place.
    copies: Vec<(BTreeSet<String>, Option<Timestamp>)>,
    /// Whether members may show what such copies do not verify: a CA's key was lost, or a user asked for it.
    hurried: bool,
}

impl Books {
    /// From now on members may show what clients with older copies of `ca.crt` refuse.
    pub fn hurry(&mut self) {
        self.hurried = true;
    }

    /// Notes what the Secret for clients says now; `None` when there is none.
    fn copy(&mut self, trusted: Option<BTreeSet<String>>, now: Timestamp) {
        let Some(trusted) = trusted else {
            self.copies.clear();
            return;
        };
        match self.copies.last_mut() {
            Some((last, _)) if *last == trusted => return,
            Some((_, until)) => *until = Some(now),
            None => {}
        }
        self.copies.push((trusted, None));
    }
}

/// What was minted, in a world and in all that come from its moments. The same order at the same time is given
/// the same again: keys are random, and no two lives would ever be alike.
#[derive(Clone, Default)]
pub struct Mints(Arc<Mutex<HashMap<String, Minted>>>);

impl Mints {
    pub fn mint(&self, order: Order<'_>, now: Timestamp) -> Result<Minted, Error> {
        let mut made = self.0.lock();
        match made.entry(format!("{now} {order:?}")) {
            Entry::Occupied(made) => Ok(made.get().clone()),
            Entry::Vacant(new) => mint(order, now).map(|made| new.insert(made).clone()),
        }
    }
}

pub fn names(pem: &str) -> BTreeSet<String> {
    let certificates = Certificate::read(pem).into_iter();
    certificates.map(|certificate| certificate.name).collect()
}

pub fn text(secret: &Secret, file: &str) -> String {
    let data = secret.data.as_ref().and_then(|data| data.get(file));
    let bytes = data.map(|bytes| bytes.0.clone()).unwrap_or_default();
    String::from_utf8(bytes).unwrap()
}

impl Files {
    /// Whether a member takes who calls it, who also has to take what it shows.
    pub fn takes(&self, reach: &Reach, now: Timestamp) -> bool {
        let issuer = reach.issuer(Side::Client, false);
        let good = self.leaves[&Side::Client].until > now;
        good && issuer.is_some_and(|issuer| self.believed[&Side::Client].contains(&issuer))
    }

    /// What it answers to who asks for its certificates, and takes none that has expired.
    pub fn shown(&self, reach: &Reach, now: Timestamp) -> Shown {
        let port = |side: Side| {
            let issuer = reach.issuer(side, true);
            let taken = issuer.is_some_and(|issuer| self.believed[&side].contains(&issuer));
            let taken = taken && self.leaves[&side].until > now;
            Port {
                certificate: if taken {
                    self.leaves[&side].sha256()
                } else {
                    String::new()
                },
                bundle: self.trust.sha256(side),
            }
        };
        Shown {
            client: port(Side::Client),
            peer: port(Side::Peer),
        }
    }
}

impl World {
    pub fn read<T: DeserializeOwned>(&self, plural: &str, name: &str) -> Option<T> {
        let object = self.store.get(plural, NAMESPACE, name)?;
        T::deserialize(object.as_ref()).ok()
    }

    /// What a pod's volume of certificates holds now. `Ok(None)` when it has none, an error when
    /// something of it is missing: then no pod starts with it.
    pub fn files_of(&self, pod: &Value) -> Result<Option<Files>, ()> {
        let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
        let volume = volumes.find(|volume| volume["name"] == "certificates");
        let Some(sources) = volume.map(|volume| &volume["projected"]["sources"]) else {
            return Ok(None);
        };
        let name = |value: &Value| value["name"].as_str().unwrap_or_default().to_owned();
        let secret: Secret = self
            .read("secrets", &name(&sources[0]["secret"]))
            .ok_or(())?;
        let map: ConfigMap = self
            .read("configmaps", &name(&sources[1]["configMap"]))
            .ok_or(())?;
        let bundles = map.data.unwrap_or_default();
        let leaf = |side: Side| {
            let found = Certificate::read(&text(&secret, &format!("{}.crt", side.leaf())));
            Some((side, found.into_iter().next()?))
        };
        let trust = Trust {
            client: bundles[Side::Client.bundle()].clone(),
            peer: bundles[Side::Peer.bundle()].clone(),
            ..Trust::default()
        };
        Ok(Some(Files {
            leaves: Side::ALL.into_iter().filter_map(leaf).collect(),
            believed: Side::ALL.map(|side| (side, names(trust.of(side)))).into(),
            trust,
        }))
    }

    /// Every member believes what every other one shows, clients believe what members show, and no
    /// CA is made that nobody asked for.
    pub fn check_certificates(&mut self) {
        let running = self.lives.values().filter_map(|life| {
            let (cluster, _) = life.runs?;
            Some((cluster, life.files.as_ref()?))
        });
        let running: Vec<(u64, &Files)> = running.collect();
        let mut wrong = Vec::new();
        for (cluster, own) in &running {
            let issuer = &own.leaves[&Side::Peer].issuer;
            for (other, theirs) in &running {
                if cluster == other && !theirs.believed[&Side::Peer].contains(issuer) {
                    wrong.push(format!(
                        "a member shows what {issuer} signed, and another does not believe it"
                    ));
                }
            }
        }
        let clients: Option<Secret> = self.read("secrets", &format!("{NAME}-client-tls"));
        let own = clients
            .iter()
            .flat_map(|own| Certificate::read(&text(own, "tls.crt")));
        let own: Vec<Certificate> = own.collect();
        let refuses = |files: &Files| {
            let mut own = own.iter();
            own.any(|own| !files.believed[&Side::Client].contains(&own.issuer))
        };
        // What a leaked CA signed is refused at once.
        let cluster = self.store.get("etcdclusters", NAMESPACE, NAME);
        let leaked =
            cluster.is_some_and(|own| own["metadata"]["annotations"][LEAKED_CA].is_string());
        if !leaked && running.iter().any(|(_, files)| refuses(files)) {
            wrong.push("a member does not believe what clients show".to_owned());
        }
        let trusted = clients.map(|clients| names(&text(&clients, "ca.crt")));
        let shown: BTreeSet<String> = running
            .iter()
            .map(|(_, own)| own.leaves[&Side::Client].issuer.clone())
            .collect();
        if let Some(believed) = trusted.clone().filter(|_| !running.is_empty()) {
            let strange = running
                .iter()
                .map(|(_, own)| &own.leaves[&Side::Client].issuer);
            wrong.extend(
                strange
                    .filter(|issuer| !believed.contains(*issuer))
                    .map(|issuer| {
                        format!(
                            "a member shows what {issuer} signed, and clients do not believe it"
                        )
                    }),
            );
        }
        if let Some(wrong) = wrong.pop().filter(|_| !self.books.lawless) {
            self.break_promise(wrong);
        }
        self.check_copies(trusted, &shown);
        self.keep_books();
    }

    /// Clients that have read `ca.crt` once verify what members show, until `bundleGrace` after another text was there.
    fn check_copies(&mut self, trusted: Option<BTreeSet<String>>, shown: &BTreeSet<String>) {
        let now = self.now();
        self.books.copy(trusted, now);
        let cluster = self.cluster(NAME);
        let Some(cluster) = cluster.filter(|_| !self.books.copies.is_empty()) else {
            self.books.hurried = false;
            return;
        };
        let annotations = cluster.metadata.annotations.unwrap_or_default();
        let hurries = [CLIENTS_TRUST, LEAKED_CA].map(|key| annotations.contains_key(key));
        let client = &cluster.spec.tls.client;
        let authority: Option<Secret> = self.read("secrets", &format!("{NAME}-client-ca"));
        let keyless = authority.is_none_or(|authority| text(&authority, "tls.key").is_empty());
        // Who brings certificates, or changes to TLS, sees to clients as the pages say.
        self.books.hurried |= hurries.contains(&true) || keyless || client.secret_ref.is_some();
        let grace = crds::duration::of(&client.bundle_grace).unwrap();
        let current = |until: &Option<Timestamp>| until.is_none_or(|until| now < until + grace);
        let mut copies = self.books.copies.iter().filter(|(_, until)| current(until));
        let cut_off = copies.find(|(trusted, _)| !shown.is_subset(trusted));
        if let Some((trusted, _)) = cut_off.filter(|_| !self.books.hurried) {
            let what = format!("members show what {shown:?} signed, and clients know {trusted:?}");
            self.break_promise(what);
        }
    }

    fn keep_books(&mut self) {
        for secret in self.store.all("secrets") {
            let name = secret["metadata"]["name"].as_str().unwrap().to_owned();
            let version = secret["metadata"]["resourceVersion"].clone();
            let side = Side::ALL
                .into_iter()
                .find(|side| name.ends_with(&format!("-{}-ca", side.name())));
            let Some(side) = side.filter(|_| self.booked.get(&name) != Some(&version)) else {
                continue;
            };
            self.booked.insert(name, version);
            let secret: Secret = Secret::deserialize(secret.as_ref()).unwrap();
            for file in ["tls.crt", "next.crt", "old.crt"] {
                let found = names(&text(&secret, file)).into_iter();
                self.books.seen.extend(found.map(|name| (side, name)));
            }
            let made = self.books.seen.iter().filter(|(of, _)| *of == side).count();
            if made > 1 + self.books.allowed {
                self.break_promise(format!("{made} CAs for {side:?}, which nobody asked for"));
            }
        }
    }
}
