import sys

from config import follow_config, update_config
from core import connect
from lock import lock

client = connect(host=sys.argv[1], port=int(sys.argv[2]))

with lock(client, "billing", ttl=30) as hold:
    if hold.commit(client.transactions.put("invoices/42", "sent")):
        print("written with the fencing token", hold.token)

update_config(client, "shop", "workers", lambda old: str(int(old or 0) + 1))
print(next(follow_config(client, "shop")))
