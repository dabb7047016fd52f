# Draws the picture of docs/reference/performance.md. `make pictures` runs it.
set border 3
set tics nomirror
cairn = "#0072b2"
etcd = "#e69f00"

set terminal svg size 760,480 font "sans-serif,12" background "white"
set output "docs/pictures/availability.svg"
faults = "< grep -E '^(leader|follower|all)-' e2e/bench/results/availability.txt"
set style fill solid
set style data histograms
set style histogram clustered gap 1
set boxwidth 1
set lmargin 7
set rmargin 8
set key left horizontal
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
