"""Puts 20 times a second through a name with several addresses, and prints the lines of go-steady."""

import sys
import time

import etcd3


def main(urls: list[str]) -> None:
    addresses = ",".join(url.removeprefix("http://") for url in urls)
    host, _, port = f"ipv4:{addresses}".rpartition(":")
    client = etcd3.client(host, port)
    while True:
        began = time.time_ns() // 1_000_000
        try:
            outcome = str(client.put("steady", str(began)).header.member_id)
        except etcd3.exceptions.Etcd3Exception as error:
            outcome = repr(error)
        print("put", began, time.time_ns() // 1_000_000 - began, outcome, flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    main(sys.argv[1:])
