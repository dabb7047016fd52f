//! Whatever etcd serves with the same memory, volume and limit of open files, Cairn serves. Where etcd is killed, Cairn
//! lives.

use e2e::{
    Kind,
    population::{Population, Role, raise_file_limit, twin},
    setting,
};

fn run_on_both(population: &Population) -> [twin::Run; 2] {
    [Kind::Cairn, Kind::Etcd].map(|kind| {
        let run = twin::run(population, kind);
        let end = run
            .peak_mib
            .map_or("dies".to_owned(), |mib| format!("takes {mib:.0} MiB"));
        println!("  {kind:?} serves {}, and {end}", run.served());
        run
    })
}

#[test]
#[ignore = "takes gigabytes: make full SHARD=populations"]
fn fleet_with_watches_and_leases_needs_less_memory_than_with_etcd() {
    let files = raise_file_limit();
    // The process that writes is one of them.
    let agents = 20_000.min(files as usize * 85 / 100);
    let run = |memory_mib| {
        println!("{agents} processes with TLS, a watch and a lease; a limit of {memory_mib:?} MiB");
        run_on_both(&Population {
            roles: vec![(Role::Write, 1), (Role::Agent, agents - 1)],
            addresses: 8,
            users: 0,
            certificates: Some(1),
            has_proxy: false,
            reconnects: false,
            keys: 300,
            files,
            memory_mib,
            volume_mib: None,
        })
    };
    let [cairn, etcd] = run(None);
    assert_eq!(cairn.served(), agents);
    assert!(2.0 * cairn.peak_mib.unwrap() < etcd.peak_mib.unwrap());
    let [cairn, etcd] = run(Some(512));
    assert!(cairn.peak_mib.is_some() && cairn.served() > etcd.served());
}

#[test]
#[ignore = "ten seconds for each population: make full SHARD=populations"]
fn cairn_serves_each_process_that_etcd_serves() {
    let first = setting("CAIRN_SEED", 0);
    let mut failed_seeds = Vec::new();
    for seed in first..first + setting("CAIRN_ROUNDS", 10) {
        let population = Population::draw(seed);
        println!("seed {seed}: {population:?}");
        let [cairn, etcd] = run_on_both(&population);
        let worse = cairn.worse_than(&etcd);
        if !worse.is_empty() || cairn.peak_mib.is_none() {
            println!("  worse in seed {seed}: {worse:?}");
            failed_seeds.push(seed);
        }
    }
    assert!(
        failed_seeds.is_empty(),
        "repeat each of {failed_seeds:?} with CAIRN_SEED and CAIRN_ROUNDS=1"
    );
}
