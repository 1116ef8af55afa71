keyquorum prepare run home/tickets.toml home/tickets.csv home/safe.csv --push tickets
keyquorum data push hf://sentence-transformers/all-MiniLM-L6-v2@1110a243fdf4706b3f48f1d95db1a4f5529b4d41 \
    --include config.json --include tokenizer.json --include model.safetensors \
    --name base --key demo --classification research
keyquorum job submit . --data tickets --data base --output splits --wait -- preprocess
keyquorum job submit . --data splits --data base --output tuned --wait -- fine-tune
keyquorum job submit . --data splits --data base --data tuned --out home/report -- evaluate
keyquorum service create . --expires 8d --listen 127.0.0.1:8100 --allow-development
