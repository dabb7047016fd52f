//! Random certificate chains, verified by Go's library and by Cairn. Both must accept the same chains.
//!
//! `CAIRN_CHAINS` sets their number, `CAIRN_SEED` the random seed. A failure prints the certificates.

use std::{
    io::Write,
    process::{Command, Stdio},
};

use e2e::{
    forge::{self, parts, version_1},
    pem, setting, tool,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CidrSubnet, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    SerialNumber, date_time_ymd,
};
use serde_json::json;

/// The names that a leaf certificate may have.
const NAMES: &[&str] = &[
    "localhost",
    "a.internal",
    "*.internal",
    "*.a.internal",
    "A.test",
    "*.test",
    "under_score.test",
    "a.test.",
    "*",
    "not a name",
    "10.1.2.3",
    "::1",
    "::ffff:10.1.2.3",
];
/// The hosts for which a server's chain is verified.
const HOSTS: &[&str] = &[
    "localhost",
    "a.internal",
    "b.a.internal",
    "a.Test",
    "under_score.test",
    "10.1.2.3",
    "::1",
];
/// The common names of CAs. There are few, so that different CAs often have the same name.
const AUTHORITIES: &[&str] = &["one", "two"];
/// The DNS subtrees that name constraints permit or exclude.
const SUBTREES: &[&str] = &[
    "localhost",
    "internal",
    ".internal",
    "a.internal",
    "TEST",
    "",
];

struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    der: Vec<u8>,
}

struct Generator {
    rng: StdRng,
    /// The key of all leaves.
    key: KeyPair,
}

impl Generator {
    fn one_in(&mut self, times: u32) -> bool {
        self.rng.random_ratio(1, times)
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.rng).unwrap().clone()
    }

    /// Random parameters for a CA or a leaf. Each flaw (expired, not yet valid, an unknown extension) occurs once in
    /// `flaw_odds` times.
    fn params(&mut self, flaw_odds: u32) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2100, 1, 1);
        if self.one_in(flaw_odds) {
            params.not_after = date_time_ymd(2021, 1, 1);
        }
        if self.one_in(flaw_odds) {
            params.not_before = date_time_ymd(2099, 1, 1);
        }
        if self.one_in(flaw_odds) {
            // An extension with a private OID, whose content is a DER NULL.
            let mut extension =
                CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99], vec![5, 0]);
            extension.set_criticality(self.one_in(2));
            params.custom_extensions.push(extension);
        }
        if self.one_in(4) {
            let usages = [
                ExtendedKeyUsagePurpose::ClientAuth,
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::CodeSigning,
                ExtendedKeyUsagePurpose::Any,
            ];
            let count = self.rng.random_range(1..=3);
            let chosen_usages = usages.choose_multiple(&mut self.rng, count);
            params.extended_key_usages = chosen_usages.cloned().collect();
        }
        params.use_authority_key_identifier_extension = self.one_in(2);
        params
    }

    fn subtrees(&mut self) -> Vec<GeneralSubtree> {
        let mut subtrees = Vec::new();
        for _ in 0..self.rng.random_range(0..3) {
            subtrees.push(if self.one_in(4) {
                GeneralSubtree::IpAddress(CidrSubnet::V4([10, 0, 0, 0], [255, 0, 0, 0]))
            } else {
                GeneralSubtree::DnsName(self.pick(SUBTREES).to_owned())
            });
        }
        subtrees
    }

    /// A random CA, signed by `parent` or else by itself. Some are not valid as a CA.
    fn authority(&mut self, parent: Option<&Authority>) -> Authority {
        let mut params = self.params(30);
        let name = self.pick(AUTHORITIES);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = match self.rng.random_range(0..20) {
            0 => IsCa::NoCa,
            1 => IsCa::ExplicitNoCa,
            2 => IsCa::Ca(BasicConstraints::Constrained(0)),
            3 => IsCa::Ca(BasicConstraints::Constrained(1)),
            _ => IsCa::Ca(BasicConstraints::Unconstrained),
        };
        params.key_usages = match self.rng.random_range(0..10) {
            0 => vec![KeyUsagePurpose::DigitalSignature],
            1 => vec![KeyUsagePurpose::CrlSign, KeyUsagePurpose::KeyEncipherment],
            2..5 => vec![],
            _ => vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign],
        };

        if self.one_in(6) {
            let constraints = NameConstraints {
                permitted_subtrees: self.subtrees(),
                excluded_subtrees: self.subtrees(),
            };
            let has_subtrees = !constraints.permitted_subtrees.is_empty()
                || !constraints.excluded_subtrees.is_empty();
            params.name_constraints = has_subtrees.then_some(constraints);
        }

        let key = KeyPair::generate().unwrap();
        let issuer = match parent {
            Some(parent) => CertifiedIssuer::signed_by(params, key, &parent.issuer),
            None => CertifiedIssuer::self_signed(params, key),
        };
        let issuer = issuer.unwrap();
        let signer = parent.map_or(issuer.key(), |parent| parent.issuer.key());
        let der = issuer.as_ref().der();
        let der = if self.one_in(12) {
            version_1(der, signer)
        } else {
            der.to_vec()
        };
        Authority { issuer, der }
    }

    /// A random leaf certificate in DER, and whether a random bit of it was flipped.
    fn leaf(&mut self, parent: &Authority) -> (Vec<u8>, bool) {
        let mut params = self.params(30);
        let count = self.rng.random_range(0..4);
        let mut names: Vec<String> = NAMES
            .choose_multiple(&mut self.rng, count)
            .map(|&name| name.to_owned())
            .collect();
        // Often include the host that `case` chooses most often.
        if self.one_in(2) {
            names.push(HOSTS[0].to_owned());
        }
        params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
        params
            .distinguished_name
            .push(DnType::CommonName, "localhost");
        if self.one_in(4) {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        }
        if self.one_in(4) {
            // 30 bytes, where RFC 5280 allows only 20.
            params.serial_number = Some(SerialNumber::from(vec![0x7f; 30]));
        }

        let signer = parent.issuer.key();
        let leaf = params.signed_by(&self.key, &parent.issuer).unwrap();
        if self.one_in(8) {
            return (version_1(leaf.der(), signer), false);
        }
        if self.one_in(8) {
            // Encodings that no current tool writes: other forms of numbers and times, and a wrong algorithm. The parts
            // of the certificate are 1: serial number, 2: signature algorithm, 4: validity. The DER tags are
            // 2: INTEGER, 0x17: UTCTime, 0x30: SEQUENCE.
            let mut parts = parts(leaf.der());
            let algorithm = parts[2].clone();
            let time = |text: &str| forge::value(0x17, text.as_bytes());
            let from = time("2001010000Z");
            let until = time("491231235959+0100");
            let (index, replacement) = self.pick(&[
                // The serial number: zero, negative, and with a leading zero.
                (1, forge::value(2, &[0])),
                (1, forge::value(2, &[0x80])),
                (1, forge::value(2, &[0, 1])),
                // An unknown signature algorithm.
                (2, forge::value(0x30, &[6, 1, 42])),
                // A validity without seconds, and with a time zone.
                (4, forge::value(0x30, &[from, until].concat())),
            ]);
            parts[index] = replacement;
            return (forge::sign(&parts, &algorithm, signer), false);
        }
        if self.one_in(4) {
            // Flip one random bit, and sign the result again.
            let mut parts = parts(leaf.der());
            let algorithm = parts[2].clone();
            let part = self.rng.random_range(0..parts.len());
            let index = self.rng.random_range(0..parts[part].len());
            parts[part][index] ^= 1 << self.rng.random_range(0..8);
            return (forge::sign(&parts, &algorithm, signer), true);
        }
        (leaf.der().to_vec(), false)
    }

    /// A verification request in the format of `certtool`.
    fn case(&mut self) -> Case {
        let root = self.authority(None);
        let unrelated_ca = self.authority(None);
        let mut intermediates = Vec::new();
        for _ in 0..self.pick(&[0, 0, 0, 1, 1, 2]) {
            intermediates.push(self.authority(Some(intermediates.last().unwrap_or(&root))));
        }
        let (leaf, is_corrupted) = self.leaf(intermediates.last().unwrap_or(&root));

        // The trust bundle has an unrelated CA, and usually the root. Sometimes it has the leaf, the first
        // intermediate, or nothing of the chain.
        let mut trusted = vec![unrelated_ca.der];
        match self.rng.random_range(0..20) {
            0 => {}
            1 => trusted.push(leaf.clone()),
            2 => trusted.extend(intermediates.first().map(|first| first.der.clone())),
            _ => trusted.push(root.der),
        }

        // The peer sends the leaf, and then the intermediates in random order. Sometimes one is missing.
        let mut sent = vec![leaf];
        for intermediate in intermediates {
            if !self.one_in(20) {
                let index = self.rng.random_range(1..=sent.len());
                sent.insert(index, intermediate.der);
            }
        }

        let to_pem = |all: Vec<Vec<u8>>| all.iter().map(|der| pem(der)).collect();
        Case {
            trusted: to_pem(trusted),
            sent: to_pem(sent),
            host: match self.rng.random_range(0..3) {
                0 => String::new(),
                1 => HOSTS[0].to_owned(),
                _ => self.pick(HOSTS).to_owned(),
            },
            is_corrupted,
        }
    }
}

/// A certificate chain to verify.
struct Case {
    /// The trust bundle, in PEM.
    trusted: String,
    /// The chain that the peer presents, in PEM.
    sent: String,
    /// The host that a server's chain must be valid for. Empty for a client's chain.
    host: String,
    is_corrupted: bool,
}

impl Case {
    fn verify(&self, key: &str) -> Result<(), String> {
        let verified = if self.host.is_empty() {
            tls::check_client(&self.trusted, &self.sent, key)
        } else {
            tls::check(&self.trusted, &self.sent, key, &self.host)
        };
        verified.map_err(|error| error.to_string())
    }
}

#[test]
fn chain_verification_matches_go() {
    let count = setting("CAIRN_CHAINS", 3000);
    let seed = setting("CAIRN_SEED", 1);
    println!("CAIRN_SEED={seed} CAIRN_CHAINS={count}");
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        key: KeyPair::generate().unwrap(),
    };
    let key = generator.key.serialize_pem();
    let cases: Vec<Case> = (0..count).map(|_| generator.case()).collect();

    let mut input = String::new();
    for Case {
        trusted,
        sent,
        host,
        ..
    } in &cases
    {
        let line = json!({ "Trusted": trusted, "Sent": sent, "Host": host });
        input.push_str(&format!("{line}\n"));
    }

    // `certtool` verifies with Go's library. It prints one line for each case: the error, or an empty line.
    let mut child = Command::new(tool("certtool"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let writing = std::thread::spawn(move || stdin.write_all(input.as_bytes()).unwrap());
    let output = child.wait_with_output().unwrap();
    writing.join().unwrap();
    assert!(output.status.success());
    let stdout = String::from_utf8(output.stdout).unwrap();
    let verdicts: Vec<&str> = stdout.lines().collect();
    assert_eq!(verdicts.len(), cases.len());

    let mut accepted = 0;
    for (case, go_error) in cases.iter().zip(verdicts) {
        let by_cairn = case.verify(&key);
        accepted += usize::from(go_error.is_empty());
        // With a flipped bit, Cairn may reject a chain that Go accepts, but must not accept one that Go rejects.
        let agrees_with_go = if case.is_corrupted {
            by_cairn.is_err() || go_error.is_empty()
        } else {
            by_cairn.is_ok() == go_error.is_empty()
        };
        assert!(
            agrees_with_go,
            "for {:?} Go says {go_error:?}, Cairn {by_cairn:?}; trusted:\n{}sent:\n{}",
            case.host, case.trusted, case.sent
        );
    }
    // Both outcomes must be common, or the comparison proves little.
    println!("{accepted} of {count} accepted");
    assert!((cases.len() / 10..cases.len() * 9 / 10).contains(&accepted));
}
