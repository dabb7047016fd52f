//! Whatever etcd serves with the same memory, volume and limit of open files, Cairn serves. Where etcd is killed, Cairn
//! lives.

use e2e::{
    Kind,
    population::{Population, twin},
    setting,
};

#[test]
#[ignore = "ten seconds for each population: make full SHARD=populations"]
fn cairn_serves_each_process_that_etcd_serves() {
    let first = setting("CAIRN_SEED", 0);
    let mut failed_seeds = Vec::new();
    for seed in first..first + setting("CAIRN_ROUNDS", 10) {
        let population = Population::draw(seed);
        println!("seed {seed}: {population:?}");
        let [cairn, etcd] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let run = twin::run(&population, kind);
            let end = run
                .peak_mib
                .map_or("dies".to_owned(), |mib| format!("takes {mib:.0} MiB"));
            println!("  {kind:?} serves {}, and {end}", run.served());
            run
        });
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
