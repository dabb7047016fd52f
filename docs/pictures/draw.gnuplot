# Draws the pictures of docs/reference/performance.md and docs/kubernetes/sizing.md. `make pictures` runs it.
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

reset
set terminal svg size 760,560 font "sans-serif,12" background "white"
set output "docs/pictures/long-run.svg"
report = "e2e/bench/results/operator-long.txt"
members = system("awk '/^sample/ && !seen[$3]++ { printf \"%s \", $3 }' " . report)
samples(member) = "< grep '^sample .* " . member . " ' " . report
steps = "< grep ^step " . report
set for [number = 1:4] linetype number linecolor rgb word("#0072b2 #e69f00 #009e73 #cc79a7", number)
set border 3
set tics nomirror
set lmargin 8
set rmargin 3
set xrange [0:90]
set xtics 10
set key bottom right horizontal samplen 1
# Neighbouring labels would overlap at one height.
height(row) = top * (int(row) % 2 ? 0.82 : 0.92)
set multiplot layout 2,1
do for [column = 4:5] {
    top = word("500 2000", column - 3) + 0
    set title word("'Anonymous memory of each member, in MiB' 'Disk use of each member, in MiB'", column - 3)
    set xlabel (column == 5 ? "minutes" : "")
    set yrange [0:top]
    set ytics top / 5
    plot steps using ($2 / 60):(height($0)) with impulses linecolor rgb "gray" dashtype 2 notitle, \
        "" using ($2 / 60):(height($0)):3 with labels offset 0,0.5 font ",11" notitle, \
        for [number = 1:words(members)] samples(word(members, number)) using ($2 / 60):column \
        with lines linetype number title word(members, number)
}
unset multiplot
