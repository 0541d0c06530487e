"""The polling thread: group membership, fetching, and the copies of the offsets in Kafka."""
