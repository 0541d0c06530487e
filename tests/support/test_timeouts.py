"""A short socket timeout for one command."""

from tests.support.timeouts import short_socket_timeout


def test_a_cursor_works_beside_a_short_socket_timeout(admin, database_name):
    documents = [{"_id": number} for number in range(3)]
    collection = admin[database_name].c
    collection.insert_many(documents)
    with short_socket_timeout("delete"):
        assert collection.find(batch_size=2).to_list() == documents
