# One member that serves this machine alone. The keys are the flags of `cairn --help`, as in etcd's config file.
# After a change: systemctl restart cairn
name: default
data-dir: /var/lib/cairn
listen-client-urls: http://localhost:2379
advertise-client-urls: http://localhost:2379
listen-peer-urls: http://localhost:2380
initial-advertise-peer-urls: http://localhost:2380
