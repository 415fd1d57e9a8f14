//! Places for backups: folders and buckets of S3.
