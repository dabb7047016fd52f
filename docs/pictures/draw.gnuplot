# Draws the pictures of docs/reference/performance.md. `make pictures` runs it with the variables `timelines` and `figures`.
set terminal svg size 760,320 font "sans-serif,12" background "white"
set border 3
set tics nomirror
cairn = "#0072b2"
etcd = "#e69f00"

set output "docs/pictures/figures.svg"
set title "Operations per second: Cairn as a multiple of etcd"
rows = "< awk '$5 == \"|\" && $4 + 0 > 0 && $1 !~ /^foreign-/ { print $1, $4 }' " . figures
set key left
set logscale y
set yrange [0.5:5000]
set xtics rotate by -35 noenhanced
set rmargin 10
set style fill solid
set boxwidth 0.7
plot rows using 0:2:xtic(1) with boxes linecolor rgb cairn notitle, \
     rows using 0:2:(sprintf($2 < 10 ? "%.2f" : "%.0f", $2)) with labels offset 0,0.6 notitle, \
     1 linecolor rgb etcd linewidth 2 title "etcd"

set xtics auto norotate
unset rmargin
set xlabel "seconds"
set ylabel "latency of a put in ms"
set yrange [0.1:10000]
set key right horizontal
# One line for each server: the slowest put of each tenth of a second.
slowest(name) = "< awk '{ t = int($1 * 10); if ($2 > most[t]) most[t] = $2 } END { for (t in most) print t / 10, most[t] }' " \
    . timelines . "/" . name . ".tsv | sort -n"
do for [name in "failover restart"] {
    set output "docs/pictures/" . name . ".svg"
    set title name eq "failover" ? "The leader is killed after 3 s" : "All members are restarted one by one, the leader last"
    plot slowest(name . "-etcd") with steps linecolor rgb etcd linewidth 1.5 title "etcd", \
         slowest(name . "-cairn") with steps linecolor rgb cairn linewidth 1.5 title "Cairn"
}

set terminal svg size 760,480 font "sans-serif,12" background "white"
set output "docs/pictures/availability.svg"
faults = "< grep -E '^(leader|follower|all)-' e2e/bench/results/availability.txt"
unset logscale
unset xlabel
unset ylabel
set style data histograms
set style histogram clustered gap 1
set boxwidth 1
set lmargin 7
set rmargin 8
set key left
set multiplot
set title "Failed requests, of 1,000"
set origin 0,0.6
set size 1,0.4
set yrange [0:1000]
set ytics 250
unset xtics
plot faults using 2 linecolor rgb cairn title "Cairn", "" using 3 linecolor rgb etcd title "etcd"
set title "Seconds of bad service, of 25"
set origin 0,0
set size 1,0.6
set yrange [0:25]
set ytics 5
set bmargin 8
set xtics nomirror rotate by -45 noenhanced font ",11"
plot faults using 4:xtic(1) linecolor rgb cairn notitle, "" using 5 linecolor rgb etcd notitle
unset multiplot
