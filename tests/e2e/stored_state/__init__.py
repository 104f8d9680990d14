"""States that earlier releases have stored, each in `COMMIT.tar.xz`. `test_stored_state.py` opens all of them.

Never replace an archive to make that test pass: its users have the same data. To add one for a release, run
`make stored-state COMMIT=...`, which runs `write.py` on the code of that commit.

An archive has the stores' contents and not their folders, so that it suits any version of etcd and MinIO:

    etcd.json        every key and value in base64, and whether the key had a lease
    bucket/KEY       every object
    folder/          the rest of the state folder: the SSD tier, and keys and certificates made for this archive
    expected.json    what the release itself answered about this state
"""
